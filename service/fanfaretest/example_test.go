package fanfaretest_test

import (
	"testing"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/fanfaretest"
)

// The example is a test, because an Example function has no *testing.T.
func TestExample(t *testing.T) {
	t.Parallel()
	server := fanfaretest.Start(t)
	order := clientlib.Stream{Channel: "orders", Scope: "42"}

	paid := clientlib.FrameInput{Stream: order, Payload: []byte("paid")}
	if _, err := server.Client.Publish(t.Context(), paid); err != nil {
		t.Fatal(err)
	}

	for frame, err := range server.Client.Subscribe(t.Context(), order, clientlib.Oldest()).Frames(t.Context()) {
		if err != nil || string(frame.Payload) != "paid" {
			t.Fatalf("got %v, %v; want the payload \"paid\"", frame, err)
		}
		break
	}
}
