//go:build e2e

package console_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
)

// demoStreams describes the traffic shown in the screenshots.
var demoStreams = []struct {
	channel, scope  string
	framesPerSecond float64
	subscribers     int
}{
	{"chat/messages", "lobby", 3, 84},
	{"chat/messages", "design", 1, 12},
	{"chat/messages", "support", 2, 31},
	{"chat/presence", "lobby", 9, 84},
	{"deployments", "", 0.2, 6},
	{"https://shop.example/events", "eu-west", 6, 9},
	{"invoices", "tenant-0042", 0.5, 3},
	{"invoices", "tenant-0317", 0.4, 2},
	{"orders", "4711", 0.6, 1},
	{"orders", "4712", 0.3, 1},
	{"sensors/temperature", "hall-a", 14, 18},
	{"sensors/temperature", "hall-b", 11, 17},
	{"telemetry/vehicles", "fleet-7", 24, 40},
}

var chatLines = []string{
	"good morning, everyone", "the new build is on staging", "can somebody look at ticket 1842?", "on it",
	"works for me after a reload", "lunch?", "the dashboard is green again", "thanks, that helped",
	"deploying in five minutes", "who owns the export job?", "I do – what about it?", "nothing, it is faster now :)",
}

// demoFrame generates a plausible frame for the channel.
func demoFrame(random *rand.Rand, channel, scope string) clientlib.FrameInput {
	frame := clientlib.FrameInput{Stream: clientlib.Stream{Channel: channel, Scope: scope}, ContentType: "application/json"}
	switch channel {
	case "chat/messages":
		names := []string{"ann", "ben", "chiara", "dmitri", "emre"}
		frame.EventType = "message"
		frame.Payload = fmt.Appendf(nil, `{"from":%q,"text":%q}`, names[random.IntN(len(names))], chatLines[random.IntN(len(chatLines))])
	case "sensors/temperature":
		frame.EventType = "reading"
		frame.Payload = fmt.Appendf(nil, `{"celsius":%.2f,"humidity":%d}`, 19+random.Float64()*4, 40+random.IntN(20))
	default:
		frame.EventType = "changed"
		frame.Payload = fmt.Appendf(nil, `{"id":%d,"state":"updated"}`, random.IntN(100_000))
	}
	return frame
}

// startDemoTraffic publishes and subscribes to demoStreams until the test ends.
func (s *server) startDemoTraffic() {
	for i, stream := range demoStreams {
		name := clientlib.Stream{Channel: stream.channel, Scope: stream.scope}
		s.publish(demoFrame(rand.New(rand.NewPCG(1, uint64(i))), stream.channel, stream.scope))
		s.subscribe(name, stream.subscribers)
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan struct{})
		go func() {
			defer close(done)
			random := rand.New(rand.NewPCG(2, uint64(i)))
			for start := time.Now(); ; {
				// Vary the rate so that the charts are not flat. It rises by about 60% over each
				// 20-second cycle, and the streams' cycles start 3 seconds apart.
				rateFactor := 1 + 0.6*float64(int(time.Since(start).Seconds()+float64(i)*3)%20)/20
				wait := time.Duration(random.ExpFloat64() / (stream.framesPerSecond * rateFactor) * float64(time.Second))
				select {
				case <-time.After(wait):
				case <-ctx.Done():
					return
				}
				frame := demoFrame(random, stream.channel, stream.scope)
				frame.Ephemeral = stream.channel == "chat/messages" && random.IntN(6) == 0
				if frame.Ephemeral {
					frame.EventType, frame.Payload = "typing", []byte(`{"from":"emre"}`)
				}
				if _, err := s.client.Publish(ctx, frame); err != nil {
					return
				}
			}
		}()
		s.t.Cleanup(func() {
			cancel()
			<-done
		})
	}
}

// TestScreenshots regenerates the screenshots in the documentation:
//
//	FANFARE_SCREENSHOTS=$PWD/docs/images go test -tags e2e -run TestScreenshots ./service/internal/gateway/console
func TestScreenshots(t *testing.T) {
	directory := os.Getenv("FANFARE_SCREENSHOTS")
	if directory == "" {
		t.Skip("set FANFARE_SCREENSHOTS to an output directory")
	}
	s := serve(t, memoryStore, "--instance", "replica-a")
	s.startDemoTraffic()
	browser := browsertest.Start(t)

	lightPage := s.openConsole(browser, "")
	lightPage.SetViewport(1280, 860, false)
	lightPage.EmulateMedia("prefers-color-scheme", "light")
	darkPage := s.openConsole(browser, "#/stream?channel=chat/messages&scope=lobby")
	darkPage.SetViewport(1280, 860, false)
	darkPage.EmulateMedia("prefers-color-scheme", "dark")
	phonePage := s.openConsole(browser, "")
	phonePage.SetViewport(390, 844, true)
	phonePage.EmulateMedia("prefers-color-scheme", "light")
	time.Sleep(5 * time.Minute) // let the charts collect data
	for name, page := range map[string]*browsertest.Page{"light": lightPage, "dark": darkPage, "phone": phonePage} {
		page.Screenshot(filepath.Join(directory, "console-"+name+".png"))
	}
}
