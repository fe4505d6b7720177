//go:build integration

package e2e_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// pair is a mesh in which web on one host calls services that two others run.
type pair struct {
	*cluster
	web  *member
	apis [2]*member
}

// Both services of a pair are alike, but that nothing checks the second. Nobody
// but a look at its port can tell that it has ended.
const pairDefinition = `service "api" {
  port     = 8080
  protocol = "http"
  check "alive" {
    http     = "http://127.0.0.1:8080/healthz"
    interval = "1s"
    timeout  = "30s"
  }
}
service "plain" {
  port     = 8081
  protocol = "http"
}
service "slow" {
  port     = 8082
  protocol = "http"
}
service "echo" {
  port     = 8070
  protocol = "tcp"
}
`

const pairUpstreams = `service "web" {
  upstream "api" { local_port = 9191 }
  upstream "echo" { local_port = 9192 }
  upstream "plain" { local_port = 9193 }
  upstream "slow" { local_port = 9194 }
}
`

func newPair(t *testing.T) *pair {
	t.Helper()
	p := &pair{cluster: newCluster(t)}
	p.web = p.join("vm-a", "web")
	p.web.define("web.hcl", pairUpstreams)
	for i, name := range []string{"vm-b", "vm-c"} {
		m := p.join(name, "api,plain,slow,echo")
		m.nginx(8080, name)
		m.nginx(8081, name)
		serveEcho(m.Listen("127.0.0.1:8070"))
		m.define("api.hcl", pairDefinition)
		p.apis[i] = m
	}
	check.Within(t, check.Timeout, "both instances of all services are there", func() string {
		r := p.meshctl(0, "services", "-o", "csv")
		// The application of slow comes with its test.
		for _, line := range []string{"api,default:http,2,2,0", "plain,default:http,2,2,0", "slow,default:http,0,2,0", "echo,default:tcp,2,2,0"} {
			if !strings.Contains(r.Stdout, "\n"+line+"\n") {
				return r.Stdout
			}
		}
		return ""
	})
	for _, port := range []int{9191, 9192, 9193, 9194} {
		p.web.listens(port)
	}
	for _, m := range p.apis {
		m.listens(7443)
	}
	for _, name := range []string{"api", "plain", "slow", "echo"} {
		p.meshctl(0, "intention", "allow", "web", name, "--wait")
	}
	for _, port := range []string{"9191", "9193"} {
		p.web.answers("200", "http://127.0.0.1:"+port+"/")
	}
	return p
}

// reply is what became of one request.
type reply struct {
	sent     time.Time
	took     time.Duration
	instance string // "" if there was no good answer
	problem  string
}

// stream is an endless load at a constant rate whose replies are kept.
type stream struct {
	stop context.CancelFunc
	done chan struct{}

	mu      sync.Mutex
	replies []reply
}

// stream sends requests to a URL, half of them on new connections, until stopped.
func (h *host) stream(url string, perSecond int) *stream {
	ctx, stop := context.WithCancel(context.Background())
	s := &stream{stop: stop, done: make(chan struct{})}
	dial := h.dialer()
	client := func(fresh bool) *http.Client {
		return &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
			DisableKeepAlives: fresh, MaxIdleConnsPerHost: 16,
			DialContext: func(_ context.Context, _, addr string) (net.Conn, error) { return dial(addr) },
		}}
	}
	clients := []*http.Client{client(false), client(true)}
	jobs := make(chan int)
	var workers sync.WaitGroup
	for range 16 {
		workers.Go(func() {
			for i := range jobs {
				s.add(ask(clients[i%2], url))
			}
		})
	}
	go func() {
		defer close(s.done)
		tick := time.NewTicker(time.Second / time.Duration(perSecond))
		defer tick.Stop()
		for i := 0; ctx.Err() == nil; i++ {
			<-tick.C
			jobs <- i
		}
		close(jobs)
		workers.Wait()
		clients[0].CloseIdleConnections()
	}()
	h.T.Cleanup(func() {
		stop()
		<-s.done
	})
	return s
}

// ask sends one request.
func ask(c *http.Client, url string) reply {
	sent := time.Now()
	resp, err := c.Get(url)
	return answered(sent, resp, err)
}

// answered reads what came of a request.
func answered(sent time.Time, resp *http.Response, err error) reply {
	r := reply{sent: sent}
	if err != nil {
		r.problem = err.Error()
		r.took = time.Since(r.sent)
		return r
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end, or given up
	body := make([]byte, 512)
	n, _ := resp.Body.Read(body)
	r.took = time.Since(r.sent)
	if resp.StatusCode != http.StatusOK {
		r.problem = resp.Status + " " + resp.Header.Get("mesh-error")
		return r
	}
	r.instance, _, _ = strings.Cut(strings.TrimPrefix(string(body[:n]), "instance="), " ")
	return r
}

func (s *stream) add(r reply) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.replies = append(s.replies, r)
}

// since returns the replies to what was sent in a time.
func (s *stream) between(from, to time.Time) []reply {
	s.mu.Lock()
	defer s.mu.Unlock()
	var some []reply
	for _, r := range s.replies {
		if !r.sent.Before(from) && r.sent.Before(to) {
			some = append(some, r)
		}
	}
	return some
}

// more waits until some requests that are sent from now on are answered, and
// returns the replies to them.
func (s *stream) more(t *testing.T, n int) []reply {
	t.Helper()
	from := time.Now()
	var some []reply
	check.Within(t, check.Timeout, fmt.Sprintf("%d more requests", n), func() string {
		if some = s.between(from, time.Now()); len(some) < n {
			return fmt.Sprintf("%d came", len(some))
		}
		return ""
	})
	return some
}

// counts tells how many replies came from each instance, and what else came.
func counts(replies []reply) map[string]int {
	m := map[string]int{}
	for _, r := range replies {
		m[r.instance+r.problem]++
	}
	return m
}

// lost demands that no reply tells of a problem.
func lost(t *testing.T, what string, replies []reply) {
	t.Helper()
	var bad []reply
	for _, r := range replies {
		if r.problem != "" {
			bad = append(bad, r)
		}
	}
	t.Logf("%s: %d requests, %d lost; %v", what, len(replies), len(bad), counts(replies))
	if len(bad) > 0 {
		t.Errorf("%s: lost %d of %d: %v", what, len(bad), len(replies), counts(bad))
		t.Logf("%s: the first was sent at %s, and failed after %s", what, bad[0].sent.Format(time.StampMilli), bad[0].took)
	}
}

// planned waits until the proxy of the host has a newer plan than at a time.
func (m *member) planned(after time.Time) time.Time {
	m.T.Helper()
	var applied time.Time
	check.Within(m.T, check.Timeout, m.Name+" has a new plan", func() string {
		_, _, text := m.curl("http://127.0.0.1:7491/metrics")
		seconds := value(m.T, text, "mesh_plan_applied_timestamp_seconds")
		applied = time.UnixMicro(int64(seconds * 1e6))
		if !applied.After(after) {
			return "the last one is of " + applied.Format("15:04:05.000")
		}
		return ""
	})
	return applied
}

// TestApplicationDies: two hosts share the load, and one application is killed.
// Its callers find out, with a check or without, and from then on
// no request is lost; before, only what it had begun.
func TestApplicationDies(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	for _, service := range []struct {
		name string
		port int
		url  string
	}{
		{"api", 8080, "http://127.0.0.1:9191/"}, {"plain", 8081, "http://127.0.0.1:9193/"},
	} {
		load := p.web.stream(service.url, check.Size(100, 200))
		load.more(t, 100) // connections are made
		replies := load.more(t, check.Size(150, 400))
		lost(t, service.name+", both there", replies)
		for name, n := range counts(replies) {
			// The balancer follows latency, so the split is even only on a quiet machine.
			if share := float64(n) / float64(len(replies)); check.Full() && (share < 0.35 || share > 0.65) {
				t.Errorf("%s: %s has %.0f %% of the load", service.name, name, 100*share)
			}
		}
		victim := p.apis[1].server(service.port)
		killed := time.Now()
		victim.Kill(syscall.SIGKILL)
		known := p.web.planned(killed)
		check.Target(t, service.name+": the change of the caller's plan", known.Sub(killed), time.Second)
		replies = load.more(t, check.Size(150, 400))
		lost(t, service.name+", one known to be dead", slices.Concat(load.between(known.Add(5*time.Millisecond), replies[0].sent), replies))
		between := load.between(killed.Add(-20*time.Millisecond), known)
		t.Logf("%s: the caller's plan changed %s after the death; of what was sent until then: %v",
			service.name, known.Sub(killed).Round(time.Millisecond), counts(between))
		for _, r := range between {
			if strings.Contains(r.problem, "connect-failed") {
				t.Errorf("%s: a request of which the dead got nothing was not given to the other: %+v", service.name, r)
			}
			check.Target(t, service.name+": a request during the crash", r.took, 2*time.Second)
		}
		p.apis[1].nginx(service.port, "vm-c")
		check.Within(t, check.Timeout, "vm-c is back", func() string {
			if n := counts(load.more(t, 50))["vm-c"]; n == 0 {
				return "no request reached it"
			}
			return ""
		})
		lost(t, service.name+", back again", load.more(t, 100))
		load.stop()
		<-load.done
	}
}

// slowServer logs each request when it arrives, and responds once the file "release" exists.
const slowServer = `
import http.server, os, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        print("begun", self.path, flush=True)
        while self.path != "/quick" and not os.path.exists("release"): time.sleep(0.1)
        body = f"instance={sys.argv[2]} \n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    do_GET = do_POST = answer
    def log_message(self, *args): pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
`

// TestDeathMeetsRequests: an application dies over requests that it has begun. Each
// fails at once or is made anew elsewhere, and none that may not be repeated is
// begun twice.
func TestDeathMeetsRequests(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	logs := [2]string{}
	for i, m := range p.apis {
		m.serve(8082, python, "-c", slowServer, "8082", m.Name)
		logs[i] = m.server(8082).Log
	}
	dial := p.web.dialer()
	c := &http.Client{Timeout: check.Timeout, Transport: &http.Transport{
		MaxIdleConnsPerHost: 32, DialContext: func(_ context.Context, _, addr string) (net.Conn, error) { return dial(addr) },
	}}
	defer c.CloseIdleConnections()
	served := map[string]bool{}
	check.Eventually(t, "both instances serve", func() bool {
		served[ask(c, "http://127.0.0.1:9194/quick").instance] = true
		return served["vm-b"] && served["vm-c"]
	})

	// The balancer decides the split, so send requests until the victim holds one of each method.
	const most = 200
	var asking sync.WaitGroup
	var got, posted [most]reply
	logged := func() string { return readFile(t, logs[0]) + readFile(t, logs[1]) }
	victimHas := func(path string) bool { return strings.Contains(readFile(t, logs[1]), path) }
	send := func(method, path string, to *reply) {
		req := check.Must(http.NewRequest(method, "http://127.0.0.1:9194"+path, strings.NewReader(map[string]string{http.MethodPost: "once"}[method])))
		asking.Go(func() {
			resp, err := c.Do(req)
			*to = answered(time.Now(), resp, err)
		})
		check.Eventually(t, path+" arrives", func() bool { return strings.Contains(logged(), path) })
	}
	sent := 0
	for ; sent < 8 || !victimHas("/get/") || !victimHas("/post/"); sent++ {
		if sent == most {
			t.Fatalf("vm-c got no GET or no POST of %d each", most)
		}
		send(http.MethodGet, fmt.Sprintf("/get/%d/", sent), &got[sent])
		send(http.MethodPost, fmt.Sprintf("/post/%d/", sent), &posted[sent])
	}
	killed := time.Now()
	p.apis[1].server(8082).Kill(syscall.SIGKILL)
	p.apis[0].Write("", 0o600, "release")
	asking.Wait()
	check.Target(t, "the last response", time.Since(killed), 2*time.Second)
	for i := range sent {
		path := fmt.Sprintf("/post/%d/", i)
		if n := strings.Count(logged(), path); n != 1 {
			t.Errorf("POST %d arrived %d times", i, n)
		}
		if dead := victimHas(path); (posted[i].problem != "") != dead {
			t.Errorf("POST %d, held by the killed instance: %t; response %+v", i, dead, posted[i])
		}
	}
	t.Logf("GET: %v; POST: %v", counts(got[:sent]), counts(posted[:sent]))
}

// TestDrainLosesNothing: an instance and a node are drained under load, and taken
// back.
func TestDrainLosesNothing(t *testing.T) {
	t.Parallel()
	p := newPair(t)
	load := p.web.stream("http://127.0.0.1:9191/", 100)
	var held []net.Conn
	for range 8 {
		c := p.web.connect("127.0.0.1:9192")
		exchange(t, c, "before")
		held = append(held, c)
	}
	from := time.Now()
	load.more(t, 100)
	for _, args := range [][]string{{"drain", "api/api", "--node", "vm-c"}, {"drain", "vm-b"}} {
		spared, idle := "vm-b", "vm-c"
		if len(args) == 2 {
			spared, idle = "vm-c", "vm-b"
		}
		told := time.Now()
		p.meshctl(0, args...)
		known := p.web.planned(told)
		replies := load.more(t, 100)
		if n := counts(replies); n[idle] > 0 || n[spared] != len(replies) {
			t.Errorf("after %v: %v", args, n)
		}
		for _, c := range held {
			exchange(t, c, "drained")
		}
		t.Logf("%v: the caller's plan changed after %s", args, known.Sub(told).Round(time.Millisecond))
		p.meshctl(0, append([]string{"undrain"}, args[1:]...)...)
		check.Within(t, check.Timeout, idle+" is back", func() string {
			if n := counts(load.more(t, 50))[idle]; n == 0 {
				return "no request reached it"
			}
			return ""
		})
	}
	lost(t, "drains and back", load.between(from, time.Now()))
}
