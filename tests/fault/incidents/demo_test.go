//go:build integration

package incidents_test

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/internal/shop"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

var demoLength = flag.Duration("demo-length", 0, "how long TestDemo leaves both problems alone (default 1m, or 30m with FULL=1)")

const (
	demoErrors = "errors/default/recommendations"
	demoDenial = "denied/default/recommendations/default/cart"

	webhookAddress = "127.0.0.1:9900"
	// resolveTarget is how soon after a fix its notification must arrive.
	resolveTarget = time.Minute
)

// TestDemo runs the shop of `meshd dev --demo` with a webhook, and restarts the server halfway. It then fixes the two
// problems, in both orders.
func TestDemo(t *testing.T) {
	t.Parallel()

	length := *demoLength
	if length == 0 {
		length = check.Size(time.Minute, 30*time.Minute)
	}

	fixes := map[string]string{
		demoErrors: `route "recommendations" { rules = [{ to = [{ subset = "v1" }] }] }`,
		demoDenial: `intention "recommendations" "cart" { action = "allow" }`,
	}

	for name, order := range map[string][]string{"errors": {demoErrors, demoDenial}, "denial": {demoDenial, demoErrors}} {
		t.Run(name+"-first", func(t *testing.T) {
			t.Parallel()

			d := startDemo(t)
			d.acknowledge()
			d.stayUnchanged(length / 2)
			d.Servers[0].Restart()
			d.stayUnchanged(length / 2)

			for _, id := range order {
				d.fix(id, fixes[id])
				d.stayUnchanged(check.Size(10*time.Second, resolveTarget))
			}

			want := []string{"firing " + demoDenial, "firing " + demoErrors, "resolved " + demoDenial, "resolved " + demoErrors}
			if diff := cmp.Diff(want, d.webhook.received()); diff != "" {
				t.Errorf("the webhook's notifications (-want +got):\n%s", diff)
			}
		})
	}
}

// A webhook records "firing ID" or "resolved ID" for each alert that it receives, followed by any end reason.
type webhook struct {
	mu      sync.Mutex
	entries []string
}

func (w *webhook) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	var notice client.Notice
	if err := json.NewDecoder(request.Body).Decode(&notice); err != nil {
		http.Error(response, err.Error(), http.StatusBadRequest)
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	for kind, alerts := range map[string][]client.Alert{"firing ": notice.Firing, "resolved ": notice.Resolved} {
		for _, a := range alerts {
			w.entries = append(w.entries, kind+a.ID+a.EndReason)
		}
	}
}

func (w *webhook) received() []string {
	w.mu.Lock()
	defer w.mu.Unlock()

	return slices.Sorted(slices.Values(w.entries))
}

// A demo is the demo's shop with the problems that haven't been fixed yet.
type demo struct {
	*mesh
	webhook  webhook
	problems map[string]problem
}

// A problem is the part of a root cause that must not change.
type problem struct {
	Summary, Incident string
	Acknowledged      bool
}

// startDemo returns once the webhook has both problems.
func startDemo(t *testing.T) *demo {
	t.Helper()

	// With the default hold time, a new service's denial is sent after five minutes.
	config := fmt.Sprintf("alerts {\n %s\n webhooks = [{ url = \"http://%s/\" }]\n}\n", check.Size(`for = "10s"`, ""), webhookAddress)
	d := &demo{mesh: startMesh(t, layout{{gatewayHost, shop.Demo()}}, nil, config, shop.DemoSplit)}

	server := &http.Server{Handler: &d.webhook, ReadHeaderTimeout: time.Minute}
	listener := d.Servers[0].Machine.Listen(webhookAddress)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })

	d.await("firing "+demoErrors, 5*time.Minute+check.Timeout)
	d.await("firing "+demoDenial, 5*time.Minute+check.Timeout)

	return d
}

func (d *demo) await(entry string, timeout time.Duration) {
	d.t.Helper()

	check.Within(d.t, timeout, "the webhook receives "+entry, func() string {
		if got := d.webhook.received(); !slices.Contains(got, entry) {
			return fmt.Sprintf("it has %q", got)
		}
		return ""
	})
}

func (d *demo) rootCauses() map[string]problem {
	roots := map[string]problem{}
	for _, a := range check.Must(d.api.Alerts(d.t.Context())).Alerts {
		if a.CausedBy == "" {
			roots[a.ID] = problem{a.Summary, a.Incident, a.Acknowledged != nil}
		}
	}

	return roots
}

// acknowledge acknowledges the errors, and notes the problems as they are then.
func (d *demo) acknowledge() {
	d.Meshctl("alerts", "ack", demoErrors)

	d.problems = d.rootCauses()
	if len(d.problems) != 2 || !d.problems[demoErrors].Acknowledged || d.problems[demoDenial].Acknowledged {
		d.t.Fatalf("got the root causes %+v, want the denial and the acknowledged errors", d.problems)
	}
}

func (d *demo) stayUnchanged(length time.Duration) {
	d.t.Helper()

	for start := time.Now(); time.Since(start) < length; <-time.After(2 * time.Second) {
		if got := d.rootCauses(); !maps.Equal(got, d.problems) {
			d.t.Fatalf("after %s, the root causes have changed (-want +got):\n%s", time.Since(start), cmp.Diff(d.problems, got))
		}
	}
}

func (d *demo) fix(id, manifest string) {
	d.t.Helper()

	d.apply(manifest)
	fixed := time.Now()
	delete(d.problems, id)

	d.await("resolved "+id, check.Timeout)
	d.t.Logf("%s was resolved %s after its fix", id, time.Since(fixed).Round(time.Second))
	check.Target(d.t, "resolving "+id, time.Since(fixed), resolveTarget)
}
