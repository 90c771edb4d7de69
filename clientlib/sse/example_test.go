package sse_test

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
)

// Serve event streams from an application's own HTTP server, and drain the streams at shutdown.
func Example() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"), clientlib.WithSession())
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	// The channel "chat" is public here. The example of Config checks a session too.
	authorize := func(_ *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
		for _, stream := range streams {
			if stream.Channel != "chat" {
				return sse.Grant{}, &sse.Rejection{Status: http.StatusForbidden, Message: "not a public stream"}
			}
		}
		return sse.Grant{}, nil
	}
	handler := sse.New(client, sse.Config{Authorize: authorize, AllowedOrigins: []string{"https://app.example.com"}})
	defer handler.Close()
	mux := http.NewServeMux()
	mux.Handle("/v1/events", handler)
	mux.Handle("/v1/events/", handler)
	server := httptest.NewServer(mux)
	defer server.Close()

	room := clientlib.Stream{Channel: "chat", Scope: "room-1"}
	if _, err := client.Publish(context.Background(), clientlib.FrameInput{Stream: room, EventType: "chat", Payload: []byte("hello\nworld")}); err != nil {
		log.Panic(err)
	}

	// In a browser: new EventSource('/v1/events/chat/room-1').addEventListener('chat', …)
	response, err := http.Get(server.URL + "/v1/events/chat/room-1")
	if err != nil {
		log.Panic(err)
	}
	defer response.Body.Close()
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		name, value, _ := strings.Cut(lines.Text(), ": ")
		if name == "data" || name == "event" {
			// To keep the output short, print JSON only up to the first "}".
			fmt.Println(name, "is", strings.SplitAfter(value, "}")[0])
		}
		if value == "fanfare.caught_up" {
			break
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	handler.Drain(ctx)
	fmt.Println("connections left:", handler.Stats().Connections)
	// Output:
	// event is fanfare.subscribed
	// data is {"stream":{"channel":"chat","scope":"room-1"}
	// event is chat
	// data is hello
	// data is world
	// event is fanfare.caught_up
	// connections left: 0
}

// Issue a short-lived URL to an authenticated client. When the URL expires, the client
// must request a new URL.
func ExampleSigner() {
	signer, err := sse.NewSigner(bytes.Repeat([]byte("k"), sse.MinKeyBytes))
	if err != nil {
		log.Panic(err)
	}
	u, err := url.Parse("/v1/events/chat/room-1")
	if err != nil {
		log.Panic(err)
	}
	signedURL, err := signer.Sign(u, time.Now().Add(time.Minute))
	if err != nil {
		log.Panic(err)
	}
	request := httptest.NewRequest(http.MethodGet, signedURL.String(), nil)
	grant, err := signer.Verify(request, []clientlib.Stream{{Channel: "chat", Scope: "room-1"}})
	fmt.Println(err, time.Until(grant.Expires) > 50*time.Second)
	_, err = signer.Verify(request, []clientlib.Stream{{Channel: "chat", Scope: "room-2"}})
	fmt.Println(err)
	// Output:
	// <nil> true
	// missing or invalid URL signature
}

// Authorize requests with the application's session cookie. The handler checks the session only
// when a request starts, so MaxAge limits how long a user who has signed out is served. The browser
// client reconnects earlier and without a pause, because the grant expires soon after MaxAge.
func ExampleConfig() {
	client, err := clientlib.Dial(cmp.Or(os.Getenv("FANFARE_SERVER"), "127.0.0.1:7420"), clientlib.WithSession())
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	handler := sse.New(client, sse.Config{MaxAge: time.Minute, Authorize: func(r *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
		cookie, err := r.Cookie("session")
		if err != nil {
			return sse.Grant{}, &sse.Rejection{Status: http.StatusUnauthorized, Message: "log in first"}
		}
		for _, stream := range streams {
			if cookie.Value != "member" || stream.Channel != "chat" {
				return sse.Grant{}, &sse.Rejection{Status: http.StatusForbidden, Message: "this room is for members"}
			}
		}
		return sse.Grant{Expires: time.Now().Add(70 * time.Second)}, nil
	}})
	defer handler.Close()
	for _, cookie := range []string{"", "guest", "member"} {
		request := httptest.NewRequest(http.MethodHead, "/v1/events/chat/room-1", nil)
		if cookie != "" {
			request.AddCookie(&http.Cookie{Name: "session", Value: cookie})
		}
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, request)
		fmt.Println(response.Code)
	}
	// Output:
	// 401
	// 403
	// 200
}
