package dataplane_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dataplane"
	"github.com/meshd/meshd/proxy/l7"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	inTurn     = `"balance": "round_robin", "ejection": {"enabled": false}`
	retryRules = `"settings": {` + inTurn + `, "retry": {"on": ["503", "reset", "unavailable"], "backoff": "1ms..2ms"}}`
)

func textOf(size int) string {
	var b []byte
	for i := 0; len(b) < size; i++ {
		b = strconv.AppendInt(append(b, ' '), int64(i), 10)
	}
	return string(b[:size])
}

// script is applications that answer with one handler after the other, and repeat the body from then on.
type script struct {
	mu    sync.Mutex
	steps []http.HandlerFunc
	seen  string // the names of the instances that were asked
}

// play returns what was seen, and begins again.
func (s *script) play(steps ...http.HandlerFunc) (seen string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	seen, s.seen, s.steps = s.seen, "", steps
	return seen
}

func (s *script) app(name string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		s.mu.Lock()
		step := repeats
		if s.seen += name; len(s.steps) > 0 {
			step, s.steps = s.steps[0], s.steps[1:]
		}
		s.mu.Unlock()
		step(w, r)
	}
}

func answers(status int, header ...string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		for pair := range slices.Chunk(header, 2) {
			w.Header().Set(pair[0], pair[1])
		}
		w.WriteHeader(status)
	}
}

func breaks(_ http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)
	panic(http.ErrAbortHandler)
}

func TestUndeliveredGoesElsewhere(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		sizes := check.Quick([]int{0, l7.MaxReplay, l7.MaxReplay + 1}, []int{0, 10, 20_000, l7.MaxReplay, l7.MaxReplay + 1, 1 << 20})
		for _, size := range sizes {
			var s script
			m := p.mesh(t, `"settings": {`+inTurn+`}`, nil, nil, nil, nil, s.app("e"))
			text := textOf(size)
			var clients sync.WaitGroup
			for range 4 {
				clients.Go(func() {
					for _, body := range []io.Reader{strings.NewReader(text), io.MultiReader(strings.NewReader(text))} { // with and without a length
						if got := m.do("POST /", body); got.status != 200 || got.body != text {
							t.Errorf("%d bytes: %d %.100q", size, got.status, got.body)
						}
					}
				})
			}
			clients.Wait()
			same(t, "deliveries", len(s.play()), 8)
			same(t, "some were retried", m.a.metric("mesh_retries_total", "reason", "undelivered") > 0, true)
		}
	})
}

// TestLargeBodyWaitsForAConnection: the first instance fails slowly, which leaves plenty of time to send too much.
func TestLargeBodyWaitsForAConnection(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, `"settings": {"default_subset": "a", "failover": [{"subset": "b"}]}`, nil, func(w http.ResponseWriter, r *http.Request) {
			same(t, "the application's "+l7.FieldReady, r.Header.Get(l7.FieldReady), "")
			repeats(w, r)
		})
		slow := &m.b.plan.Inbounds[0]
		slow.Local = serveTCP(t, func(c *net.TCPConn) {
			_ = c.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
			_, _ = io.Copy(io.Discard, c)
			_ = c.Close()
		})
		slow.Outside = &proxy.Outside{Authority: "example.com", TLS: &proxy.OutsideTLS{ServerName: "example.com"}}
		m.b.apply()
		text := textOf(1 << 20)
		m.do("POST /", strings.NewReader(text)).want(t, 200, text)
		m.do("POST /", io.MultiReader(strings.NewReader(text))).want(t, 200, text)
		m.do("POST /", strings.NewReader(text), "Expect", "100-continue").want(t, 200, text)
	})
}

func TestClientsDontSeeTheReadyResponse(t *testing.T) {
	m := pairing{}.mesh(t, "", answers(204), answers(204))
	c := dial(t, m.upstream)
	_, _ = fmt.Fprintf(c, "POST / HTTP/1.1\r\nHost: api\r\nMesh-Ready: 1\r\nConnection: close\r\nContent-Length: 300000\r\n\r\n%s", textOf(300_000))
	response, _ := io.ReadAll(c)
	line, _, _ := strings.Cut(string(response), "\r\n")
	same(t, "first line", line, "HTTP/1.1 204 No Content")
}

// TestRetryInMidBody: the first attempt ends while it waits for more of the body. The subset that was drawn is dead, but not yet ejected.
func TestRetryInMidBody(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		rest, more := io.Pipe()
		m := p.mesh(t, `"settings": {"default_subset": "a", "failover": [{"subset": "b"}]}`, nil, func(w http.ResponseWriter, r *http.Request) {
			go func() {
				_, _ = io.WriteString(more, textOf(300_000))
				_ = more.Close()
			}()
			repeats(w, r)
		})
		m.do("POST /", io.MultiReader(strings.NewReader("begin"), rest)).want(t, 200, "begin"+textOf(300_000))
	})
}

func TestRetryRules(t *testing.T) {
	down := answers(503)
	headOnly := func(w http.ResponseWriter, r *http.Request) {
		answers(200, "Content-Length", "9")(w, r)
		flush(w, "")
		breaks(w, r)
	}
	type steps = []http.HandlerFunc
	tests := []struct {
		name, plan, method, key string
		size                    int
		steps                   steps
		status, deliveries      int
		why                     string
	}{
		{"no rule", "", "GET", "", 0, steps{down}, 503, 1, ""},
		{"no rule, reset", "", "POST", "", 9, steps{breaks}, 502, 1, ""},
		{"forged marks", "", "POST", "", 9, steps{answers(503, "mesh-delivered", "0", "mesh-error", "connect-failed")}, 503, 1, ""},
		{"by status", retryRules, "PUT", "", 40_000, steps{down, down}, 200, 3, ""},
		{"another status", retryRules, "GET", "", 0, steps{answers(500)}, 500, 1, ""},
		{"all fail", retryRules, "GET", "", 0, steps{down, down, down}, 503, 3, "attempts"},
		{"reset", retryRules, "PUT", "", 9, steps{breaks}, 200, 2, ""},
		{"reset after the head", retryRules, "PUT", "", 9, steps{headOnly}, 200, 2, ""},
		{"POST", retryRules, "POST", "", 9, steps{breaks}, 502, 1, "method"},
		{"POST with a key", retryRules, "POST", "k", 9, steps{down}, 200, 2, ""},
		{"large body", retryRules, "PUT", "", 300_000, steps{down}, 503, 1, "body-too-large"},
		{"come back now", retryRules, "GET", "", 0, steps{answers(503, "Retry-After", "0")}, 200, 2, ""},
		{"come back later", retryRules, "GET", "", 0, steps{answers(503, "Retry-After", "60")}, 503, 1, "pushback"},
		{"after the deadline", retryRules + `, "timeouts": {"request": "30s"}`, "GET", "", 0, steps{answers(503, "Retry-After", "60")}, 503, 1, "deadline"},
	}
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		var s script
		m := p.mesh(t, "", s.app("a"), s.app("b"), s.app("c"))
		for _, tt := range tests {
			m.route(tt.plan)
			s.play(tt.steps...)
			got := m.do(tt.method+" /", strings.NewReader(textOf(tt.size)), "Idempotency-Key", tt.key)
			seen := []byte(s.play())
			slices.Sort(seen)
			same(t, tt.name+": status", got.status, tt.status)
			same(t, tt.name+": whole body", got.status != 200 || got.body == textOf(tt.size), true)
			same(t, tt.name+": deliveries", len(seen), tt.deliveries)
			same(t, tt.name+": instances", len(slices.Compact(seen)), tt.deliveries)
			same(t, tt.name+": counted", m.a.metric("mesh_retries_refused_total", "why", tt.why) == 1, tt.why != "")
		}
	})
}

func TestRetriesStayInTheSubset(t *testing.T) {
	var s script
	m := pairing{}.mesh(t, retryRules+`, "rules": [{"to": [{"subset": "a", "weight": 1}, {"subset": "b", "weight": 1}]}]`, s.app("a"), s.app("b"))
	path := filepath.Join(t.TempDir(), "log")
	m.logTo(path)
	s.play(answers(503), answers(503), answers(503))
	m.do("GET /", nil).want(t, 503, "")
	seen := s.play()
	same(t, "instances", seen, strings.Repeat(seen[:1], 3))
	check.Eventually(t, "the line is written", func() bool { return len(accessLines(t, path+".a")) == 1 })
	l := accessLines(t, path+".a")[0]
	same(t, "line", fmt.Sprintln(*l.RouteRule, l.RoutedBy, l.Subset, l.Attempts, l.Why, l.WaitMS > 0), "0 weight "+seen[:1]+" 3 attempts true\n")
}

func TestRetryOfGRPC(t *testing.T) {
	var s script
	m := pairing{true, true}.mesh(t, retryRules, s.app("a"), s.app("b"))
	late := func(message string, trailers ...string) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			flush(w, message)
			for pair := range slices.Chunk(append(trailers, "Grpc-Status", "14"), 2) {
				w.Header().Set(http.TrailerPrefix+pair[0], pair[1])
			}
		}
	}
	for name, tt := range map[string]struct {
		first http.HandlerFunc
		want  string
		least time.Duration
	}{
		"in the head":     {answers(200, "Grpc-Status", "14"), "0", 0},
		"in the trailers": {late(""), "0", 0},
		"another status":  {answers(200, "Grpc-Status", "5"), "5", 0},
		"pushback":        {late("", "Grpc-Retry-Pushback-Ms", "100"), "0", 100 * time.Millisecond},
		"never":           {late("", "Grpc-Retry-Pushback-Ms", "-1"), "14", 0},
	} {
		s.play(tt.first, grpcApp)
		began := time.Now()
		same(t, name, m.grpc("/0", "Idempotency-Key", "k").header.Get("Grpc-Status"), tt.want)
		same(t, name+": has waited", time.Since(began) >= tt.least, true)
	}
}

func TestInstanceLeavesInGoodOrder(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		for _, end := range []string{"answer", "deny", "time"} {
			inside, finish := make(chan struct{}), make(chan struct{})
			m := p.mesh(t, `"settings": {"default_subset": "a", "failover": [{"subset": "b"}]}`, func(_ http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/long" {
					close(inside)
					select {
					case <-finish:
					case <-r.Context().Done():
					}
				}
			}, says("b"))
			long := make(chan answer, 1)
			go func() { long <- m.do("POST /long", nil) }()
			<-inside
			m.do("GET /", nil).want(t, 200, "") // it leaves a kept connection
			m.b.plan.Inbounds = m.b.plan.Inbounds[1:]
			same(t, "cut", m.b.apply().Closed, 0)
			m.b.later(5 * time.Second) // it no longer serves late calls
			for range 3 {
				m.do("POST /", strings.NewReader("x")).want(t, 200, "b")
			}
			want := 502
			switch end {
			case "answer":
				close(finish)
				want = 200
			case "deny":
				m.intend(deny())
				m.b.apply()
			default:
				m.b.later(proxy.LingerTime)
			}
			(<-long).want(t, want, "")
		}
	})
}

func TestSessionGoesElsewhere(t *testing.T) {
	for _, protocol := range []catalog.Protocol{catalog.ProtocolTCP, catalog.ProtocolAuto} {
		m := newMesh(t, options{protocol: protocol, apps: []string{nobody(t), serveTCP(t, echo)}, intention: allow()})
		m.route(`"settings": {` + inTurn + `}`)
		for range 12 {
			same(t, "echo", exchange(t, dial(t, m.upstream), "\x00hello"), "\x00hello")
		}
		same(t, "ejected", m.a.metric("mesh_endpoint_ejected", "instance", "api-a"), 1)
	}
}

func TestDeniedSessionBlamesNobody(t *testing.T) {
	m := newMesh(t, options{protocol: catalog.ProtocolTCP, apps: []string{serveTCP(t, echo), serveTCP(t, echo)}, intention: deny()})
	for range 12 {
		wantRefused(t, m.upstream)
	}
	same(t, "retries and ejections", m.a.metric("mesh_retries_total")+m.a.metric("mesh_ejections_total"), 0)
}

func FuzzRetryAfter(f *testing.F) {
	for _, seed := range []string{"1", "-1", "99999999999999999999", "Fri, 31 Dec 1999 23:59:59 GMT"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, value string) {
		if d, _ := dataplane.ParseRetryAfter(value, time.Now()); d < 0 {
			t.Errorf("%q is %s", value, d)
		}
	})
}

// TestSlowConnectionIsToldInTime: the destination's proxy would go on connecting for longer than the caller waits.
func TestSlowConnectionIsToldInTime(t *testing.T) {
	t.Parallel()
	var all sync.WaitGroup
	defer all.Wait()
	for _, p := range []pairing{{}, {true, true}} {
		m := p.mesh(t, `"settings": {"default_subset": "a", "failover": [{"subset": "b"}], "timeouts": {"per_try": "2800ms"}}`, nil, repeats)
		silent := &m.b.plan.Inbounds[0]
		silent.Local = serveTCP(t, func(c *net.TCPConn) { _, _ = io.Copy(io.Discard, c) })
		silent.Outside = &proxy.Outside{Authority: "example.com", TLS: &proxy.OutsideTLS{ServerName: "example.com"}}
		m.b.apply()
		all.Go(func() { same(t, "answer", m.do("POST /", strings.NewReader("pay")).body, "pay") })
	}
}

func TestRetryAfterInterimResponses(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		var s script
		m := p.mesh(t, retryRules, s.app("a"), s.app("b"))
		s.play(answers(503), func(w http.ResponseWriter, r *http.Request) {
			same(t, "the retry expects", r.Header.Get("Expect"), "")
			answers(103)(w, r)
			w.WriteHeader(http.StatusServiceUnavailable)
		})
		m.do("PUT /", strings.NewReader(textOf(30_000)), "Expect", "100-continue").want(t, 200, textOf(30_000))
	})
}

func TestMaxStreamIsNoReasonToWait(t *testing.T) {
	m := pairing{}.mesh(t, retryRules+`, "timeouts": {"max_stream": "1h"}`, answers(503, "Retry-After", "120"))
	m.do("GET /", nil).want(t, 503, "")
}

// TestAddressReused: a host disappears without closing its connections, and another host takes its address. A GET fails on the pooled
// connection, and then can't reconnect.
func TestAddressReused(t *testing.T) {
	eachPairing(t, func(t *testing.T, p pairing) { //nolint:thelper // it is the test
		m := p.mesh(t, `"settings": {`+inTurn+`}`, repeats, repeats)
		var replaced atomic.Bool
		m.a.plan.Clusters[0].Endpoints[0].Address = serveTCP(t, func(near *net.TCPConn) {
			defer func() { _ = near.Close() }()
			far, err := net.Dial("tcp", m.port)
			if err != nil {
				return
			}
			defer func() { _ = far.Close() }()
			go func() { _, _ = io.Copy(near, far) }()
			for buf := make([]byte, 4096); ; {
				n, err := near.Read(buf)
				if err != nil || replaced.Load() {
					return
				}
				_, _ = far.Write(buf[:n])
			}
		})
		m.a.apply()
		for i := range 8 {
			replaced.Store(i >= 4)
			m.do("GET /", nil).want(t, 200, "")
		}
	})
}
