//go:build integration

package incidents_test

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/net/websocket"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// A chatRoom is an application whose requests are mostly meant to take long.
type chatRoom struct {
	opened time.Time
}

// untilNextMessage returns how long a poll has to wait. The room is busy for the first two of every five minutes, and silent otherwise.
func (c chatRoom) untilNextMessage() time.Duration {
	const cycle, busy, pollTimeout = 5 * time.Minute, 2 * time.Minute, 90 * time.Second

	position := time.Since(c.opened) % cycle
	if position < busy {
		return rand.N(4 * time.Second)
	}
	return min(cycle-position, pollTimeout)
}

func (c chatRoom) handler() http.HandlerFunc {
	mux := http.NewServeMux()
	mux.Handle("/rooms", meshtest.Respond("lobby"))
	mux.Handle("/live", websocket.Handler(func(conn *websocket.Conn) { _, _ = io.Copy(conn, conn) }))

	mux.HandleFunc("/messages", func(_ http.ResponseWriter, r *http.Request) { pause(r.Context(), c.untilNextMessage()) })

	// Like Consul's API, this blocks only if the client has a version to compare.
	mux.HandleFunc("/topic", func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("index") {
			pause(r.Context(), 100*time.Second)
		}
	})

	mux.HandleFunc("/events", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/event-stream")

		for range 4 {
			_, _ = io.WriteString(w, "data: hello\n\n")
			_ = http.NewResponseController(w).Flush()
			pause(r.Context(), c.untilNextMessage())
		}
	})

	return mux.ServeHTTP
}

// runChat adds WebSockets, long polls, blocking reads and event streams. The result checks that each kind has completed calls.
func (m *mesh) runChat() (verify func()) {
	front := m.hosts[gatewayHost]

	m.Meshctl("intention", "allow", "lobby", "chat")
	m.hosts["app-1"].RunService("chat", chatRoom{opened: time.Now()}.handler())
	url := front.DefineCaller("lobby", "chat")

	browser := front.Client(&http.Transport{MaxIdleConnsPerHost: 30})
	browser.Timeout = 0
	meshtest.AwaitResponse(m.t, browser, url+"/rooms", "200 [] lobby")

	get := func(paths ...string) func(context.Context) error {
		return func(ctx context.Context) error {
			for _, path := range paths {
				if err := fetch(ctx, browser, url+path); err != nil {
					return err
				}
			}
			return nil
		}
	}

	kinds := []struct {
		name    string
		clients int
		call    func(context.Context) error
	}{
		{"fast requests", 1, get("/rooms")},
		{"long polls", 8, get("/messages")},
		{"blocking reads", 6, get("/topic", "/topic", "/topic", "/topic?index=1")},
		{"event streams", 4, get("/events")},
		{"WebSockets", 60, func(ctx context.Context) error { return holdWebSocket(ctx, front, url) }},
	}

	completed := make([]atomic.Int64, len(kinds))
	for i, kind := range kinds {
		for range kind.clients {
			background(m.t, func(ctx context.Context) {
				for pause(ctx, 200*time.Millisecond) {
					if err := kind.call(ctx); err != nil && ctx.Err() == nil {
						m.t.Errorf("%s: %v", kind.name, err)
						return
					}
					completed[i].Add(1)
				}
			})
		}
	}

	return func() {
		for i, kind := range kinds {
			m.t.Logf("the chat completed %d %s", completed[i].Load(), kind.name)

			if completed[i].Load() == 0 {
				m.t.Error("SOAKTIME is too short for", kind.name)
			}
		}
	}
}

func fetch(ctx context.Context, browser *http.Client, url string) error {
	response, err := browser.Do(check.Must(http.NewRequestWithContext(ctx, http.MethodGet, url, nil)))
	if err != nil {
		return err
	}
	defer response.Body.Close() //nolint:errcheck // only read

	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("GET %s: %s", url, response.Status)
	}

	_, err = io.Copy(io.Discard, response.Body)
	return err
}

// holdWebSocket opens a WebSocket, leaves it idle for over a minute, and closes it after one echo.
func holdWebSocket(ctx context.Context, from *host, url string) error {
	address := strings.TrimPrefix(url, "http://")

	conn, err := from.Machine.Dial(address)
	if err != nil {
		return err
	}
	defer conn.Close() //nolint:errcheck // the other side may have closed it

	socket, err := websocket.NewClient(check.Must(websocket.NewConfig("ws://"+address+"/live", url)), conn)
	if err != nil {
		return err
	}

	pause(ctx, 70*time.Second+rand.N(30*time.Second))

	if err := websocket.Message.Send(socket, "bye"); err != nil {
		return err
	}

	var echo string
	if err := websocket.Message.Receive(socket, &echo); err != nil {
		return err
	}
	return socket.Close()
}

// pause waits for a duration, and reports false if ctx ended first.
func pause(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
