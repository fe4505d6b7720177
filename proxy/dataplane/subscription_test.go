package dataplane_test

import (
	"context"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// TestSubscriptionsOutlastTimeouts: the application goes on only when the client has the head, and the time-out has passed.
func TestSubscriptionsOutlastTimeouts(t *testing.T) {
	const retries = `"retry": {"on": ["unavailable"], "methods": ["POST"]}`

	// The head must arrive within the timeout. On a busy machine, starting the other meshes and their TLS handshakes
	// can take that long, so the subscriptions start only when all links are open.
	var subscriptions []func()
	for _, tt := range []struct{ content, settings, first string }{
		{"application/grpc", retries + `, "timeouts": {"per_try": "1500ms"}`, ""},
		{"application/grpc-web-text", `"timeouts": {"request": "1500ms"}`, "AAAAAAF4AAAAAAF4"},
	} {
		for _, p := range []pairing{{}, {false, true}, {true, false}, {true, true}} {
			goOn := make(chan struct{})
			m := p.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
				answers(200)(w, r)
				if r.Method == http.MethodGet {
					return
				}

				flush(w, tt.first)
				select {
				case <-goOn:
					flush(w, "event")
				case <-r.Context().Done():
				}
			})

			url := "http://" + m.upstream
			warmup := check.Must(http.NewRequestWithContext(t.Context(), http.MethodGet, url, http.NoBody))
			res, err := m.client.Do(warmup)
			check.NoError(t, err)
			check.NoError(t, res.Body.Close())
			m.route(`"settings": {` + tt.settings + `}`)

			req := check.Must(http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader("watch")))
			req.Header.Set("Content-Type", tt.content)
			subscriptions = append(subscriptions, func() {
				res, err := m.client.Do(req)
				if err != nil {
					t.Error(err)
					return
				}
				defer func() { _ = res.Body.Close() }()

				time.AfterFunc(1600*time.Millisecond, func() { close(goOn) })
				body, err := io.ReadAll(res.Body)
				if want := tt.first + "event"; string(body) != want {
					t.Errorf("%s: got %q, %v, want %q; header %v, trailer %v", tt.content, body, err, want, res.Header, res.Trailer)
				}
			})
		}
	}

	var all sync.WaitGroup // they all wait, so they do it together
	for _, subscribe := range subscriptions {
		all.Go(subscribe)
	}
	all.Wait()
}

// TestLeavingStreamsIsNoFlood: to read the beginning of a stream and cancel it is how clients of gRPC unsubscribe.
func TestLeavingStreamsIsNoFlood(t *testing.T) {
	m := pairing{true, true}.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
		flush(w, "event")
		hangs(w, r)
	})
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+m.upstream, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	for range 1200 {
		res, err := m.client.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		_ = res.Body.Close()
	}
	same(t, "refusals", m.a.metric("mesh_http2_refusals_total"), 0)
}

// TestTimeoutsAreNoFlood: a client gives up more requests than one connection may, and its subscription goes on.
func TestTimeoutsAreNoFlood(t *testing.T) {
	giveUp, goOn := make(chan context.CancelFunc, 1), make(chan struct{})
	m := pairing{true, true}.mesh(t, "", func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/watch" {
			flush(w, "first ")
		} else {
			(<-giveUp)()
		}
		select {
		case <-r.Context().Done():
		case <-goOn:
			flush(w, "last")
		}
	})
	get := func(ctx context.Context, path string) (*http.Response, error) {
		req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+m.upstream+path, http.NoBody)
		return m.client.Transport.RoundTrip(req)
	}
	watch, err := get(t.Context(), "/watch")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = watch.Body.Close() }()
	for range 1200 {
		ctx, cancel := context.WithCancel(t.Context())
		giveUp <- cancel
		if _, err := get(ctx, "/"); ctx.Err() == nil { //nolint:bodyclose // there is no response
			t.Fatalf("the request ended before it was given up: %v", err)
		}
	}
	close(goOn)
	body, _ := io.ReadAll(watch.Body)
	same(t, "the subscription", string(body), "first last")
}
