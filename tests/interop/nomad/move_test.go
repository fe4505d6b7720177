//go:build integration

package nomad_test

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// moveBackend has an HTTP service and a TCP service, which respond with the name of their client. Its checks and delays are the guide's.
const moveBackend = `job "backend" {
  update { min_healthy_time = "15s" }
  group "backend" {
    count          = 2
    shutdown_delay = "5s"
    migrate { min_healthy_time = "15s" }
    network { mode = "bridge" }
    service {
      name = "api"
      port = "8080"
      check {
        type         = "http"
        address_mode = "alloc"
        port         = "8080"
        path         = "/healthz"
        interval     = "2s"
        timeout      = "10s"
      }
      connect {
        sidecar_service {}
      }
    }
    service {
      name = "db"
      port = "8082"
      check {
        type         = "http"
        address_mode = "alloc"
        port         = "8080"
        path         = "/healthz"
        interval     = "2s"
        timeout      = "10s"
      }
      connect {
        sidecar_service {}
      }
    }
    task "app" {
      driver = "docker"
      config {
        image = "app:1"
        args  = ["app", "serve", "-name", "${node.unique.name}", "-address", "0.0.0.0", "-work", "100ms"]
      }
    }
  }
}`

// moveCaller runs on every client. It calls api for each HTTP request on port, and db for each connection on port+2.
func moveCaller(name string, port int) string {
	return fmt.Sprintf(`job %q {
  type = "system"
  group "caller" {
    shutdown_delay = "5s"
    network {
      mode = "bridge"
      port "http" { static = %d }
      port "tcp" { static = %d }
    }
    service {
      name = %[1]q
      port = "http"
      connect {
        sidecar_service {
          proxy {
            upstreams {
              destination_name = "api"
              local_bind_port  = 9000
            }
            upstreams {
              destination_name = "db"
              local_bind_port  = 9002
            }
          }
        }
      }
    }
    task "app" {
      driver = "docker"
      config {
        image = "app:1"
        args  = ["app", "serve", "-name", %[1]q, "-address", "0.0.0.0", "-port", "%[2]d", "-next", "9000"]
      }
    }
  }
}`, name, port, port+2)
}

// moveLoad makes each client's callers call their upstreams, and counts the outcomes.
type moveLoad struct {
	c *nomadrig.Cluster

	mu    sync.Mutex
	moved map[string]bool // by client
	// counts are by outcome, such as "web http Envoy to meshd", since the last report. total covers the whole test.
	counts, total map[string]int
}

func (l *moveLoad) side(client string) string {
	if l.moved[client] {
		return "meshd"
	}
	return "Envoy"
}

func (l *moveLoad) setMoved(client string, moved bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.moved[client] = moved
}

// ask returns the response of a caller's upstream. It returns false if the caller itself isn't running, as on a drained client.
func (l *moveLoad) ask(address, protocol string) (string, bool) {
	conn, err := l.c.Dial(address)
	if err != nil {
		return "", false
	}
	defer conn.Close() //nolint:errcheck // the call is over
	_ = conn.SetDeadline(time.Now().Add(20 * time.Second))
	if protocol == "http" {
		_, _ = fmt.Fprintf(conn, "%s / HTTP/1.0\r\n\r\n", http.MethodGet)
	}
	response, _ := io.ReadAll(conn) // a response without the caller's prefix is not counted
	_, upstream, ok := strings.Cut(string(response), " > ")
	return strings.TrimSpace(upstream), ok
}

func (l *moveLoad) run(ctx context.Context, client *nomadrig.ConsulHost, caller, protocol string, port int) {
	started := false // whether this allocation of the caller has had a response
	for tick := time.Tick(100 * time.Millisecond); ctx.Err() == nil; <-tick {
		response, running := l.ask(net.JoinHostPort(client.Address, fmt.Sprint(port)), protocol)
		l.mu.Lock()
		from := l.side(client.Name)
		outcome := fmt.Sprintf("%s %s %s", caller, protocol, from)
		switch _, passed := l.moved[response]; {
		case !running:
			outcome, started = "", false
		case passed && caller == "guest":
			outcome = "PASSED " + outcome + " to " + l.side(response)
		case passed:
			outcome, started = outcome+" to "+l.side(response), true
		case caller == "guest":
			outcome += " denied"
		case !started && from == "Envoy": // Nomad starts an application without waiting for its Envoy
			outcome += " not started"
		default:
			outcome = "LOST " + outcome + ": " + regexp.MustCompile(`:\d{5}`).ReplaceAllString(response, "")
			l.c.T.Log(time.Now().Format("15:04:05.000"), client.Name, outcome)
		}
		if outcome != "" {
			l.counts[outcome]++
			l.total[outcome]++
		}
		l.mu.Unlock()
	}
}

// report waits until calls on each route have succeeded and guest's have been denied, and logs the counts since the last report.
func (l *moveLoad) report(step string, routes ...string) {
	l.c.T.Helper()
	check.Within(l.c.T, check.Timeout, step, func() string {
		l.mu.Lock()
		defer l.mu.Unlock()
		for _, route := range routes {
			from, _, _ := strings.Cut(route, " ")
			if min(l.counts["web http "+route], l.counts["web tcp "+route], l.counts["guest http "+from+" denied"], l.counts["guest tcp "+from+" denied"]) < 30 {
				return fmt.Sprintf("too few calls from %s: %v", route, l.counts)
			}
		}
		l.c.T.Logf("%s %s: %v", time.Now().Format(time.TimeOnly), step, l.counts)
		clear(l.counts)
		return ""
	})
}

// guideSnippet returns the code block of the guide whose first line is a comment with a file's name.
func guideSnippet(t *testing.T, file string) string {
	t.Helper()
	guide := check.Must(os.ReadFile(check.Must(programs.Root()) + "/docs/guide/consul.md"))
	_, rest, found := strings.Cut(string(guide), "\n# "+file+"\n")
	if !found {
		t.Fatalf("the guide has no snippet for %s", file)
	}
	snippet, _, _ := strings.Cut(rest, "```")
	return snippet
}

// TestFullMove follows docs/guide/consul.md under load, and then rolls back. Nomad, Consul and Envoy are real, and
// Consul's xDS server is a stand-in.
func TestFullMove(t *testing.T) {
	c := nomadrig.New(t, "")
	consul := c.WithConsul(c.Host).API
	one, two := c.EnvoyClient("one"), c.EnvoyClient("two")
	_, _, err := consul.ConfigEntries().Set(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "api", Protocol: "http"}, nil)
	check.NoError(t, err)
	for _, destination := range []string{"api", "db"} {
		//nolint:staticcheck // the only way before Consul 1.9
		_, _, err := consul.Connect().IntentionCreate(&api.Intention{SourceName: "web", DestinationName: destination, Action: "allow", SourceType: "consul"}, nil)
		check.NoError(t, err)
	}
	c.Must("nomad operator scheduler set-config -scheduler-algorithm=spread")
	c.Submit(moveBackend)
	c.Submit(moveCaller("web", 7000))
	c.Submit(moveCaller("guest", 7010))
	c.WaitForDeployment("backend", 0, "successful")

	load := &moveLoad{c: c, moved: map[string]bool{"one": false, "two": false}, counts: map[string]int{}, total: map[string]int{}}
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	for _, client := range []*nomadrig.ConsulHost{one, two} {
		for caller, port := range map[string]int{"web": 7000, "guest": 7010} {
			running.Go(func() { load.run(ctx, client, caller, "http", port) })
			running.Go(func() { load.run(ctx, client, caller, "tcp", port+2) })
		}
	}
	load.report("on Consul", "Envoy to Envoy")

	c.Must("meshctl import consul --http-addr 127.0.0.1:8500 --nomad --out imported && meshctl apply -f imported/mesh --set consul")
	policy, _, err := consul.ACL().PolicyCreate(&api.ACLPolicy{Name: "meshd-bridge", Rules: guideSnippet(t, "bridge-policy.hcl, for Consul")}, nil)
	check.NoError(t, err)
	token, _, err := consul.ACL().TokenCreate(&api.ACLToken{Policies: []*api.ACLTokenPolicyLink{{ID: policy.ID}}}, nil)
	check.NoError(t, err)
	for _, name := range []string{"bridge-1", "bridge-2"} {
		h := c.WithConsul(c.NewHost(t, name))
		c.Join(h.Host, fmt.Sprintf("catalog \"consul\" {\n token_file = %q\n connect {}\n}", h.Write(token.SecretID, 0o600, "consul.token")))
		for _, service := range []string{"api", "db"} {
			c.WaitFor("2", fmt.Sprintf("meshctl get instances | grep -w %s | grep -w %s | grep -c passing", service, name))
		}
	}
	drain := func(h *nomadrig.ConsulHost) {
		h.Must("nomad node drain -enable -self -yes -detach")
		h.WaitFor("[false]", `nomad node status -self -t '[{{.Drain}}]'`)
		h.WaitFor("[]", `nomad operator api /v1/node/$(nomad node status -self -t '{{.ID}}')/allocations </dev/null |
			echo "[$(grep -oE '"ClientStatus":"(pending|running)"')$(docker ps -q)]"`)
	}
	undrain := func(h *nomadrig.ConsulHost, moved bool) {
		load.setMoved(h.Name, moved)
		h.Must("nomad node drain -disable -self -yes")
		c.WaitFor("web > ", "curl -s -m 5 "+h.Address+":7000")
		c.WaitFor("guest > ", "curl -s -m 5 "+h.Address+":7010")
	}
	move := func(h *nomadrig.ConsulHost) {
		drain(h)
		h.LeaveConsul()
		h.Must("mv nomad.d/token.hcl .")
		// These are the changes of meshd join --nomad, which needs systemd.
		secret := h.Write(c.Must("meshctl token create --policy nomad-clients"), 0o600, "consul-api.token")
		c.Join(h.Host, fmt.Sprintf("containers {}\nnomad {}\nconsul_api { default_token_file = %q }", secret))
		h.Write(`client { meta { "connect.sidecar_image" = "localhost/meshd-idle:1" } }`, 0o600, "nomad.d", "zz-meshd.hcl")
		c.Must("meshctl nodes allow %s '*'", h.Name)
		h.RestartNomad(true)
		h.WaitFor("healthy host", "meshctl check --local --agent-socket agent.sock && echo healthy host")
		undrain(h, true)
	}
	rollBack := func(h *nomadrig.ConsulHost) {
		drain(h)
		h.Agent.Stop()
		c.Must("meshctl delete node %s", h.Name)
		h.Must("rm nomad.d/zz-meshd.hcl && mv token.hcl nomad.d/")
		h.StartConsul()
		h.RestartNomad(false)
		undrain(h, false)
	}
	move(one)
	load.report("moved one", "meshd to Envoy")
	move(two)
	load.report("moved two", "Envoy to meshd", "meshd to meshd")
	rollBack(two)
	load.report("rolled back two", "Envoy to meshd")
	rollBack(one)
	load.report("rolled back one", "meshd to Envoy", "Envoy to Envoy")

	cancel()
	running.Wait()
	for _, outcome := range slices.Sorted(maps.Keys(load.total)) {
		if t.Logf("%6d %s", load.total[outcome], outcome); strings.HasPrefix(outcome, "LOST") || strings.HasPrefix(outcome, "PASSED") {
			t.Fail()
		}
	}
}
