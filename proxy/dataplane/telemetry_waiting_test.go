package dataplane_test

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/tests/testutil/check"
)

type waitingCounts struct{ Count, Known uint64 }

// awaitWaiting waits until each proxy reports these waiting requests, by path.
func (m *routed) awaitWaiting(want map[string]waitingCounts) {
	m.t.Helper()

	query := flow.Query{Want: flow.Batches, Detail: new(tally.Detail(tally.Pull{Waiting: true}))}
	deadline := time.After(check.Timeout)

	for hosts := []*host{m.a, m.b}; len(hosts) > 0; {
		got := map[string]waitingCounts{}
		check.NoError(m.t, hosts[0].plane.Watch(m.t.Context(), query, func(a flow.Answer) error {
			for _, group := range a.Waiting {
				got[group.Path] = waitingCounts{group.Count, group.Known}
			}
			return nil
		}))

		if cmp.Equal(want, got) {
			hosts = hosts[1:]
			continue
		}

		select {
		case <-deadline:
			m.t.Fatal(cmp.Diff(want, got))
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// hangsOnRequest never completes a request with a Hang header. It sends the response headers first if the value is "body".
func hangsOnRequest(w http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)

	if r.Header.Get("Hang") == "body" {
		_ = http.NewResponseController(w).Flush()
	}
	if r.Header.Get("Hang") != "" {
		<-r.Context().Done()
	}
}

func TestWaitingRequestsAreReported(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", hangsOnRequest)

		unfinished, writer := io.Pipe()
		defer func() { _ = writer.Close() }()

		go m.do("PUT /upload", io.MultiReader(strings.NewReader("part"), unfinished))
		go m.do("GET /download", nil, "Hang", "body")

		for range 5 {
			m.do("GET /jobs/1", nil).want(t, 200, "")
		}

		go m.do("GET /jobs/2", nil, "Hang", "headers")
		go m.do("GET /jobs/2?after=7", nil, "Hang", "headers")
		go m.do("POST /orders", strings.NewReader("whole"), "Hang", "headers")

		m.awaitWaiting(map[string]waitingCounts{"/jobs/{n}": {Count: 2, Known: 1}, "/orders": {Count: 1}})
	})
}

func TestGivingUpOnAFastGRPCMethodIsAnError(t *testing.T) {
	m := pairing{true, true}.mesh(t, "", hangsOnRequest)
	for range 5 {
		m.grpc("/shop.Cart/Add")
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	for _, method := range []string{"Add", "Updates"} {
		req := check.Must(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+m.upstream+"/shop.Cart/"+method, nil))
		req.Header = http.Header{"Content-Type": {"application/grpc"}, "Hang": {"headers"}}

		go m.client.Do(req) //nolint:errcheck // it gets no response
	}

	m.awaitWaiting(map[string]waitingCounts{"/shop.Cart/Add": {Count: 1, Known: 1}, "/shop.Cart/Updates": {Count: 1}})
	cancel()

	m.counted(flow.ByEndpoint, map[string]flow.Counts{
		"/shop.Cart/Add":     {Requests: 6, Errors: 1},
		"/shop.Cart/Updates": {Requests: 1, ClientErrors: 1},
	})
}
