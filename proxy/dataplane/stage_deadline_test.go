package dataplane_test

import (
	"bytes"
	"cmp"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/tests/testutil/check"
)

// warmUpPath is the path of an untimed request that opens the links, so that handshakes don't count against a deadline.
const warmUpPath = "/warm-up"

// afterWarmUp returns an application that responds to warmUpPath at once, and passes other requests to app.
func afterWarmUp(app http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != warmUpPath {
			app(w, r)
		}
	}
}

// The requests must reach their applications before a real deadline, so this test doesn't run in parallel with others.
func TestTimeouts(t *testing.T) {
	const message = "\x00\x00\x00\x00\x01x"
	stalls := func(text string, header ...string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			answers(200, header...)(w, r)
			flush(w, text)
			hangs(w, r)
		}
	}
	outlasts := func(w http.ResponseWriter, r *http.Request) {
		answers(200)(w, r)
		flush(w, message+message)
		<-time.After(2200 * time.Millisecond)
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
	}

	var calls []func()

	for _, tt := range []struct {
		timeouts string
		app      http.HandlerFunc
		status   int
		grpc     string
	}{
		{`"request": "50ms"`, hangs, 504, "4"},
		{`"per_try": "50ms"`, hangs, 504, "4"},
		{`"idle": "50ms"`, hangs, 504, "4"},
		{`"request": "2s"`, stalls("x", "Content-Length", "9"), 0, ""},
		{`"request": "2s", "max_stream": "2100ms"`, stalls(message + message), 0, "4"},
		{`"request": "2s"`, stalls(message), -1, "4"},
		{`"request": "2s", "per_try": "1900ms"`, outlasts, 200, "0"},
	} {
		for _, p := range []pairing{{}, {true, true}} {
			m := p.mesh(t, `"settings": {}`, afterWarmUp(tt.app))
			m.callee(traffic.Callee{Follow: true})
			m.do("GET "+warmUpPath, nil).want(t, 200, "")
			m.route(`"settings": {"timeouts": {` + tt.timeouts + `}}`)

			if tt.status >= 0 {
				calls = append(calls, func() {
					got := m.do("GET /", nil)
					same(t, tt.timeouts, got.status, tt.status)
					same(t, tt.timeouts+": the client gave up", strings.Contains(got.body, "Client.Timeout"), false)
				})
			}
			if p.app2 && tt.grpc != "" {
				calls = append(calls, func() { same(t, "gRPC, "+tt.timeouts, m.grpc("/").header.Get("Grpc-Status"), tt.grpc) })
			}
		}
	}

	var all sync.WaitGroup // they all wait, so they do it together
	for _, call := range calls {
		all.Go(call)
	}

	all.Wait()
}

// hops is web → api → s1 → s2 → s3. Each application calls the next with the baggage that it got, as one with OpenTelemetry does.
type hops struct {
	*routed
	calls [4]atomic.Int64
	done  [4]atomic.Int64
	next  [3]*routed
}

// newHops gives every hop a plan. work runs first in each application, and reports whether to call the next.
func newHops(t *testing.T, plan string, callee traffic.Callee, work func(hop int, w http.ResponseWriter, r *http.Request) bool) *hops {
	t.Helper()
	h := &hops{}
	app := func(i int) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			h.calls[i].Add(1)
			defer h.done[i].Add(1)
			if work(i, w, r) && i < len(h.next) {
				w.WriteHeader(cmp.Or(h.next[i].do("GET "+r.URL.Path, nil, "Baggage", r.Header.Get("Baggage")).status, 500)) //nolint:contextcheck // it cancels nothing, on purpose
			}
		}
	}
	h.routed = pairing{}.mesh(t, plan, app(0))
	for i, source := range []string{"api", "s1", "s2"} {
		cl := h.offer(source, "s"+strconv.Itoa(i+1), catalog.ProtocolHTTP, serveHTTP(t, app(i+1)))
		cl.Traffic = trafficPlan(t, plan)
		h.next[i] = &routed{mesh: &mesh{upstream: h.b.socket(source)}, t: t, client: client(t)}
		h.b.plan.Clusters = append(h.b.plan.Clusters, cl)
		h.b.plan.Listeners = append(h.b.plan.Listeners, proxy.Listener{
			Name: source, Kind: proxy.ListenUpstream, Address: h.next[i].upstream, Source: service(source), Cluster: cl.Name,
		})
	}
	for i := range h.b.plan.Policies {
		h.b.plan.Policies[i].Traffic = map[string]traffic.Callee{"main": callee}
	}
	h.b.apply()
	return h
}

func TestFourHopsDoNotMultiply(t *testing.T) {
	h := newHops(t, `"settings": {"retry": {"attempts": 3, "on": ["5xx"], "backoff": "1ms..1ms"}}`, traffic.Callee{},
		func(hop int, w http.ResponseWriter, _ *http.Request) bool {
			if hop == 3 {
				w.WriteHeader(http.StatusInternalServerError)
			}
			return true
		})
	requests := int64(4000)
	if testing.Short() {
		requests = 400
	}

	began := time.Now()
	var clients sync.WaitGroup
	for range 2 {
		clients.Go(func() {
			for range requests / 2 {
				same(t, "status", h.do("GET /", nil).status, 500)
			}
		})
	}
	clients.Wait()
	for i := range h.next {
		same(t, "requests above the leaf", h.calls[i].Load(), requests)
	}
	leaf, floor := h.calls[3].Load(), 100*int64(1+time.Since(began)/(9*time.Second))
	t.Logf("the leaf got %.3f times the requests", float64(leaf)/float64(requests))
	if leaf <= requests || leaf > requests*12/10+floor {
		t.Errorf("the leaf got %d of %d requests", leaf, requests)
	}
}

// TestFourHopsEndAtTheDeadline: only the first hop has a time-out, and no application cancels its calls. Like
// TestTimeouts, it doesn't run in parallel.
func TestFourHopsEndAtTheDeadline(t *testing.T) {
	for _, slow := range []int{3, 1} {
		h := newHops(t, `"settings": {"retry": {"on": ["5xx"]}}`, traffic.Callee{Follow: true}, func(hop int, w http.ResponseWriter, r *http.Request) bool {
			if hop == slow && r.URL.Path != warmUpPath {
				hangs(w, r) // and then calls the next, as if it had not noticed
			}
			return true
		})

		h.do("GET "+warmUpPath, nil).want(t, 200, "")
		for i := range h.calls {
			h.calls[i].Store(0)
			h.done[i].Store(0)
		}

		h.route(`"settings": {"timeouts": {"request": "1500ms"}}`)
		h.do("GET /", nil).want(t, 504, "")
		ended := time.Now()
		for i := range slow + 1 {
			check.Eventually(t, "the hop has ended", func() bool { return h.done[i].Load() == 1 })
			same(t, "requests", h.calls[i].Load(), 1)
		}
		t.Logf("all hops had ended %s after the answer", time.Since(ended))
		for i := slow + 1; i < len(h.calls); i++ {
			same(t, "requests after the deadline", h.calls[i].Load(), 0)
		}
	}
}

// TestWhatIsInherited: s1 has no instance in the subset c, so an override that gets there shows as 503.
func TestWhatIsInherited(t *testing.T) {
	for _, tt := range []struct {
		callee traffic.Callee
		status int
	}{
		{traffic.Callee{Follow: true, OverrideFrom: traffic.Sources{"web"}}, 503},
		{traffic.Callee{Follow: true, OverrideFrom: traffic.Sources{"other"}}, 200},
		{traffic.Callee{OverrideFrom: traffic.Sources{"web"}}, 200},
	} {
		inside, goOn, got := make(chan string), make(chan struct{}), make(chan answer)
		h := newHops(t, `"override": true, "settings": {"retry": {"on": ["reset"]}}`, tt.callee, func(hop int, _ http.ResponseWriter, r *http.Request) bool {
			if hop == 0 {
				inside <- r.Header.Get("Baggage")
				<-goOn
			}
			return true
		})
		go func() { got <- h.do("GET /", nil, "Mesh-Route", "s1=c, s2=c", "Baggage", "user=1") }()
		baggage := <-inside
		same(t, baggage, strings.HasPrefix(baggage, "mesh-id=") && strings.HasSuffix(baggage, ",user=1"), true)
		same(t, "another service with the id", h.next[1].do("GET /", nil, "Baggage", baggage).status, 200)
		close(goOn)
		(<-got).want(t, tt.status, "")
		check.Eventually(t, "the id is forgotten", func() bool { return h.next[0].do("GET /", nil, "Baggage", baggage).status == 200 })
	}
}

func FuzzBaggage(f *testing.F) {
	for _, seed := range []string{"mesh-id=ff", "a=b, mesh-id=1;p ,c=mesh-id=2,,mesh-id=x"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, line string) {
		rest, _ := dataplane.CutID(line)
		if again, id := dataplane.CutID(string(rest)); id != 0 || !bytes.Equal(again, rest) || len(rest) > len(line) {
			t.Errorf("%q became %q, and then %q with %d", line, rest, again, id)
		}
	})
}

func TestConnectingUsesUpTheDeadline(t *testing.T) {
	const delay = 100 * time.Millisecond
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, "", grpcApp)
		m.a.plan.Clusters[0].Endpoints[0].Address = serveTCP(t, func(c *net.TCPConn) {
			<-time.After(delay)
			far := dial(t, m.port)
			go carry(far, c)
			carry(c, far)
		})
		m.a.apply()
		left, ok := dataplane.ParseTimeout([]byte(m.grpc("/0", "Grpc-Timeout", "1M").header.Get("X-Timeout")))
		if !ok || left > time.Minute-delay {
			t.Errorf("the application has %s", left)
		}
	})
}
