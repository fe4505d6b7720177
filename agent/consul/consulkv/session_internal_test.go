package consulkv

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/tests/testutil/check"
)

// standIn imitates the sessions of a Consul server on the node c1. tests/interop/kv runs the same cases against a real one.
type standIn struct {
	mu        sync.Mutex
	nodes     map[string]bool
	sessions  map[string]api.SessionEntry
	renewed   map[string]time.Time
	minTTL    time.Duration
	down      bool
	denyAgent bool // the agent has no token in these tests
}

func (c *standIn) RoundTrip(req *http.Request) (*http.Response, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.down {
		return nil, io.ErrUnexpectedEOF
	}
	maps.DeleteFunc(c.sessions, func(id string, s api.SessionEntry) bool {
		ttl, _ := time.ParseDuration(s.TTL)
		return ttl > 0 && time.Since(c.renewed[id]) > 2*ttl
	})
	status, body := c.respond(req)
	w := httptest.NewRecorder()
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(body)
	return w.Result(), nil
}

func (c *standIn) respond(req *http.Request) (int, any) {
	in, id := api.SessionEntry{Node: "c1"}, path.Base(req.URL.Path)
	if req.Body != nil && json.NewDecoder(req.Body).Decode(&in) != nil {
		return http.StatusBadRequest, "Request decode failed"
	}
	ttl, _ := time.ParseDuration(in.TTL)
	session, exists := c.sessions[id]
	switch token := req.Header.Get("X-Consul-Token"); {
	case token == "wrong" || token == "" && c.denyAgent:
		return http.StatusForbidden, "Permission denied"
	case id == "register":
		c.nodes[in.Node] = true
	case id == "list":
		return http.StatusOK, slices.Collect(maps.Values(c.sessions))
	case id == "create" && ttl > 0 && ttl < c.minTTL:
		return http.StatusInternalServerError, fmt.Sprintf("Invalid Session TTL '%d', must be between [%s=24h0m0s]", ttl, c.minTTL)
	case id == "create" && !c.nodes[in.Node]:
		return http.StatusInternalServerError, "Missing node registration"
	case id == "create":
		in.ID = fmt.Sprint("s", len(c.renewed))
		c.sessions[in.ID], c.renewed[in.ID] = in, time.Now()
		return http.StatusOK, in
	case strings.HasPrefix(req.URL.Path, destroyPath):
		delete(c.sessions, id)
	case !exists:
		return http.StatusNotFound, "not found"
	case strings.HasPrefix(req.URL.Path, renewPath):
		c.renewed[id] = time.Now()
	}
	return http.StatusOK, []api.SessionEntry{session}
}

// rig is one host's agent and a standIn.
type rig struct {
	*standIn
	t        *testing.T
	cfg      Config
	dir      statedir.Dir
	agent    *Forwarder
	stop     func()
	checks   map[string]string // guarded by mu
	changed  changes.Signal
	problems []string // guarded by mu
}

// inBubble runs a test with a fake clock.
func inBubble(t *testing.T, name string, cfg Config, test func(*rig)) {
	t.Helper()
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		synctest.Test(t, func(t *testing.T) {
			r := &rig{t: t, cfg: cfg, dir: check.Must(statedir.Open(t.TempDir() + "/agent")), checks: map[string]string{"web": api.HealthWarning}}
			r.standIn = &standIn{nodes: map[string]bool{"c1": true}, sessions: map[string]api.SessionEntry{}, renewed: map[string]time.Time{}}
			r.start()
			defer func() { r.stop() }()
			test(r)
		})
	})
}

func (r *rig) start() {
	r.agent = New(r.cfg, Host{
		Log: slog.New(slog.DiscardHandler), Dir: r.dir, Node: "a", Address: func() string { return "10.0.0.1" }, ChecksChanged: r.changed.Next,
		Checks: func(string) (all map[string]string) { r.set(func() { all = maps.Clone(r.checks) }); return all },
		Report: func(problem string) { r.set(func() { r.problems = append(r.problems, problem) }) },
	})
	r.agent.clients, r.agent.own = r.standIn, r.standIn
	r.agent.Load()
	ctx, cancel := context.WithCancel(r.t.Context())
	var running sync.WaitGroup
	running.Go(func() { r.agent.Run(ctx) })
	r.stop = func() { cancel(); running.Wait() }
}

func (r *rig) set(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
}

func (r *rig) setCheck(status string) {
	r.set(func() { r.checks["web"] = status })
	r.changed.Announce()
	synctest.Wait()
}

// expect sends "METHOD PATH [BODY]", and requires want in "STATUS BODY".
func (r *rig) expect(token, request, want string) {
	r.t.Helper()
	parts, w := append(strings.SplitN(request, " ", 3), ""), httptest.NewRecorder()
	r.agent.Serve(w, httptest.NewRequestWithContext(r.t.Context(), parts[0], "/v1/session/"+parts[1], strings.NewReader(parts[2])), token)
	if got := fmt.Sprint(w.Code, " ", w.Body); !strings.Contains(got, want) {
		r.t.Errorf("%s: got %s, want %s", request, got, want)
	}
}

func (r *rig) create(bodies ...string) {
	r.t.Helper()
	for _, body := range bodies {
		r.expect("client", "PUT create "+body, "200 ")
	}
}

// after waits, and then requires exactly these sessions in Consul.
func (r *rig) after(wait time.Duration, want ...string) {
	r.t.Helper()
	retry.Sleep(r.t.Context(), wait)
	synctest.Wait()
	var got []string
	var all []api.SessionEntry
	check.NoError(r.t, json.Unmarshal(r.agent.call(r.t.Context(), http.MethodGet, "/v1/session/list", nil, "client", nil).body, &all))
	for _, s := range all {
		got = append(got, s.ID)
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		r.t.Errorf("after %s: got the sessions %v, want %v", wait, got, want)
	}
}

func (r *rig) reported(want string) {
	r.t.Helper()
	r.set(func() {
		if got := strings.Join(r.problems, "\n"); !strings.Contains(got, want) || want == "" && got != "" {
			r.t.Errorf("got the problems %q, want %q", got, want)
		}
	})
}

func withServers() Config { return Config{Servers: []string{"consul:8500"}} }

func TestSessionsFollowTheHost(t *testing.T) {
	t.Parallel()
	inBubble(t, "the host dies", withServers(), func(r *rig) {
		r.create("", `{"TTL": "24h", "Node": "a"}`, `{"checks": []}`, `{"NodeChecks": null, "TTL": "24h"}`, `{"Node": "c1"}`)
		r.after(time.Hour, "s0", "s1", "s2", "s3", "s4")
		r.stop()
		r.after(31*time.Second, "s2", "s3", "s4")
		r.reported("")
	})
	inBubble(t, "the agent restarts", withServers(), func(r *rig) {
		r.create("", `{"Checks": ["serfHealth", "web"]}`)
		r.stop()
		r.after(20*time.Second, "s0", "s1")
		r.setCheck(api.HealthCritical)
		r.start()
		r.after(5*time.Second, "s0", "s1")
		r.setCheck(api.HealthPassing)
		r.after(time.Hour, "s0", "s1")
		r.setCheck(api.HealthCritical)
		r.after(0, "s0")
	})
	inBubble(t, "the host reboots", withServers(), func(r *rig) {
		r.create("")
		r.stop()
		check.NoError(r.t, r.dir.Write(sessionsFile, check.Must(json.Marshal(savedSessions{Boot: "earlier", Sessions: r.agent.sessions}))))
		r.start()
		r.after(0)
	})
	inBubble(t, "the node is deregistered", withServers(), func(r *rig) {
		r.create("")
		r.set(func() { clear(r.nodes); clear(r.sessions) })
		r.create("")
		r.after(time.Minute, "s1")
		if r.stop(); len(r.agent.sessions) != 1 {
			r.t.Errorf("the agent still tracks %d sessions", len(r.agent.sessions))
		}
	})
}

func TestSessionTTL(t *testing.T) {
	t.Parallel()
	inBubble(t, "it is the client's", withServers(), func(r *rig) {
		r.create(`{"TTL": "10s"}`, `{"ttl": "60.0s"}`)
		r.expect("client", "GET info/s1", `"Node":"a"`)
		r.expect("client", "GET node/a", `"s1"`)
		r.expect("client", "GET node/b", `200 []`)
		r.after(100*time.Second, "s1")
		r.expect("client", "PUT renew/s1", `"TTL":"60s"`)
		r.after(100*time.Second, "s1")
		r.expect("wrong", "PUT renew/s1", "403")
		r.expect("wrong", "PUT destroy/s1", "403")
		r.after(30 * time.Second)
	})
	inBubble(t, "it starts again after an outage", withServers(), func(r *rig) {
		r.create(`{"TTL": "60s"}`)
		r.set(func() { r.down = true })
		retry.Sleep(r.t.Context(), time.Hour)
		r.set(func() { r.down, r.renewed["s0"] = false, time.Now() })
		r.after(time.Minute, "s0")
		r.reported("Consul is not responding")
	})
	inBubble(t, "Consul has a higher minimum", withServers(), func(r *rig) {
		r.set(func() { r.minTTL = time.Minute })
		r.create("", `{"TTL": "24h"}`)
		r.expect("client", `PUT create {"TTL": "30s"}`, "Invalid Session TTL")
		r.after(time.Hour, "s0", "s1")
	})
}

func TestSessionChecks(t *testing.T) {
	t.Parallel()
	inBubble(t, "critical for a moment", withServers(), func(r *rig) {
		r.create(`{"ServiceChecks": [{"ID": "web"}], "TTL": "10s"}`)
		r.set(func() { r.down = true })
		r.setCheck(api.HealthCritical)
		r.setCheck(api.HealthPassing)
		r.set(func() { r.down = false })
		r.after(renewInterval)
	})
	inBubble(t, "removed", withServers(), func(r *rig) {
		r.create(`{"NodeChecks": ["web"]}`)
		r.setCheck("")
		r.setCheck(api.HealthPassing)
		r.after(time.Minute, "s0")
		r.setCheck("")
		r.after(2 * renewInterval)
	})
	inBubble(t, "refused", withServers(), func(r *rig) {
		r.setCheck(api.HealthCritical)
		r.expect("wrong", `PUT create {"Checks": ["web"]}`, "403")
		r.expect("client", `PUT create {"Checks": ["web"]}`, "500 Check 'web' is in critical state")
		r.expect("client", `PUT create {"Checks": ["db"]}`, "500 Missing check 'db' registration")
		r.expect("client", `PUT create {"Checks": 1}`, "400")
		r.after(0)
	})
}

func TestAgentWithoutPermission(t *testing.T) {
	t.Parallel()
	inBubble(t, "servers", withServers(), func(r *rig) {
		r.set(func() { r.denyAgent = true })
		r.expect("client", "PUT create", "cannot register the host's node")
		r.set(func() { r.nodes["a-meshd"] = true })
		r.expect("client", "PUT create", "cannot renew sessions")
		r.after(0)
		r.reported(`agent_token_file to a Consul token with write access to node "a-meshd"`)
	})
	inBubble(t, "address", Config{}, func(r *rig) {
		r.set(func() { r.denyAgent = true })
		r.create(`{"TTL": "10s"}`)
		r.reported("")
		r.create("")
		r.expect("client", "GET info/s1", `"Node":"c1"`)
		r.reported("a session without a TTL belongs to the Consul agent")
	})
}

func FuzzParseSession(f *testing.F) {
	f.Add([]byte(`{"Name": "x", "ttl": "1m", "Checks": ["a"], "ServiceChecks": [{"ID": "b"}], "LockDelay": 5}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		if r, ok := parseSession(body, nil); ok && (r.TTL < 0 || len(r.Checks) > 0 && !r.followsHost) {
			t.Errorf("got %+v", r)
		}
	})
}
