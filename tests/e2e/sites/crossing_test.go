//go:build integration

package sites_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

func TestMain(m *testing.M) { meshtest.Main(m) }

// A combination is a setting in one placement. Each has a service of its own.
type combination struct {
	setting
	placement
	// rejection is the servers' error, if they rejected the configuration.
	rejection error
}

func (c *combination) service() string { return fmt.Sprintf("%s-%s-%s", c.name, c.site, c.path) }

// TestCrossing writes every setting in each site, calls over every path, and compares the results with the model's.
func TestCrossing(t *testing.T) {
	var all []*combination

	for _, s := range settings() {
		for _, at := range placements() {
			all = append(all, &combination{setting: s, placement: at})
		}
	}

	w := newWorld(t, all)

	var (
		calls errgroup.Group
		wrong atomic.Int32
	)

	calls.SetLimit(12)

	for _, c := range all {
		calls.Go(func() error {
			if got, want := w.result(c), expected(c.setting, c.placement); got != want {
				wrong.Add(1)
				t.Errorf("%s in site %s, %s path: got %q, want %q (%v)", c.name, c.site, c.path, got, want, c.rejection)
			}

			return nil
		})
	}

	check.NoError(t, calls.Wait())
	t.Logf("%d of %d combinations are wrong", wrong.Load(), len(all))
}

// result returns what happens to a combination's calls, in the model's terms.
func (w *world) result(c *combination) string {
	if c.rejection != nil {
		return rejected
	}

	responses, failures := w.sample(c)
	if len(failures) > 0 {
		return strings.Join(failures, ", ")
	}

	result := strings.Join(responses, " ")
	if c.oneInstance {
		result = summarize(responses)
	}

	if len(c.inPlan) > 0 && w.planHasAll(c) {
		result += " planned"
	}

	if strings.Contains(c.request, "mirrored") && w.wasMirrored(c) {
		result += " mirrored"
	}

	return result
}

// summarize returns the sites of some instances, followed by "one" or "several".
func summarize(instances []string) string {
	var words []string

	for _, instance := range instances {
		site, _, _ := strings.Cut(instance, "/")
		words = append(words, site)
	}

	if len(instances) == 1 {
		return words[0] + " one"
	}

	return strings.Join(slices.Compact(words), " ") + " several"
}

// sample returns the distinct responses and failures of a combination's calls, sorted. The calls overlap, so that
// every load balancer uses all instances. There are enough that an even split misses one side once in 2^31 runs.
func (w *world) sample(c *combination) (responses, failures []string) {
	const rounds, concurrent = 4, 8

	transport := unixTransport(w.socket(c))
	transport.DisableKeepAlives = c.tcp

	defer transport.CloseIdleConnections()

	var (
		mu         sync.Mutex
		seen, errs = map[string]bool{}, map[string]bool{}
	)

	for round := range rounds {
		var calls sync.WaitGroup

		for n := range concurrent {
			calls.Go(func() {
				text, ok := call(transport, c, fmt.Sprint(c.service(), "/", round, "/", n))

				mu.Lock()
				defer mu.Unlock()

				if ok {
					seen[text] = true
				} else {
					errs[text] = true
				}
			})
		}

		calls.Wait()

		// A service has two instances in a site, and slow calls reach both for certain.
		if len(errs) > 0 || len(seen) > 1 || strings.Contains(c.request, "sleep") {
			break
		}
	}

	return slices.Sorted(maps.Keys(seen)), slices.Sorted(maps.Keys(errs))
}

// call sends one request, and returns the response's text or the failure.
func call(transport *http.Transport, c *combination, id string) (text string, ok bool) {
	ctx, cancel := context.WithTimeout(context.Background(), check.Timeout)
	defer cancel()

	request := check.Must(http.NewRequestWithContext(ctx, http.MethodGet, "http://shop.test"+c.request, nil))
	request.Header = http.Header{"X-Id": {id}, "X-User": {"ann"}, "Cookie": {"user=ann"}}

	if c.override != "" {
		request.Header.Set("Mesh-Route", c.service()+"="+c.override)
	}

	response, err := transport.RoundTrip(request)
	if err != nil {
		return "connection failed", false
	}
	defer response.Body.Close() //nolint:errcheck // only read

	body, err := io.ReadAll(response.Body)

	switch {
	case err != nil:
		return err.Error(), false
	case response.StatusCode != http.StatusOK:
		return strings.TrimSpace(fmt.Sprint(response.StatusCode, " ", response.Header.Get("Mesh-Error"))), false
	default:
		return strings.TrimSpace(string(body) + " " + response.Header.Get("X-Note")), true
	}
}

// planHasAll reports whether the caller's cluster and the instances' policy have all of a setting's fragments.
func (w *world) planHasAll(c *combination) bool {
	var parts []any

	for _, cluster := range w.plans[siteA].Clusters {
		if cluster.Service.Name == c.service() && cluster.Service.TrustDomain == trustDomain(c.path.destination()) {
			parts = append(parts, cluster)
		}
	}

	for _, policy := range w.plans[c.path.destination()].Policies {
		if policy.Service.Name == c.service() {
			parts = append(parts, policy)
		}
	}

	text := string(check.Must(json.Marshal(parts)))

	return !slices.ContainsFunc(c.inPlan, func(fragment string) bool { return !strings.Contains(text, fragment) })
}

// wasMirrored reports whether a copy of a call has arrived. Copies are asynchronous, so it waits if the model expects one.
func (w *world) wasMirrored(c *combination) bool {
	if !c.scope.appliesAt(c.placement) {
		return len(w.app.copies(c.service())) > 0
	}

	ctx, cancel := context.WithTimeout(w.t.Context(), check.Timeout)
	defer cancel()

	select {
	case <-w.app.copies(c.service()):
		return true
	case <-ctx.Done():
		return false
	}
}

func unixTransport(socket string) *http.Transport {
	return &http.Transport{
		MaxIdleConnsPerHost: 16,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}
}

// planOf returns the plan that a host's agent has built.
func planOf(t *testing.T, host *meshtest.Host) (plan proxy.Config) {
	t.Helper()

	transport := unixTransport(host.Machine.Path("agent.sock"))
	defer transport.CloseIdleConnections()

	response, err := (&http.Client{Transport: transport}).Get("http://agent/v1/agent/debug/plan")
	check.NoError(t, err)

	defer response.Body.Close() //nolint:errcheck // only read

	check.NoError(t, json.NewDecoder(response.Body).Decode(&plan))

	return plan
}
