package api_test

import (
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// A sizedRequest is a request to the admin socket, and the status that it must get.
type sizedRequest struct {
	method, path, body string
	status             int
}

// allocated returns the bytes that the whole process allocates during a request. It needs a synctest bubble: on the real clock, the
// analysis of a write's effect can exceed its time budget, and is then cut short, or continues during the next request.
func (r sizedRequest) allocated(t *testing.T, handler http.Handler) uint64 {
	t.Helper()

	request := httptest.NewRequestWithContext(t.Context(), r.method, r.path, strings.NewReader(r.body))
	request.Header.Set(client.EffectHeader, client.EffectInclude)
	response := httptest.NewRecorder()

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	handler.ServeHTTP(response, request)
	synctest.Wait()
	runtime.ReadMemStats(&after)

	if response.Code != r.status {
		t.Fatalf("%s %s: got %d %.300s, want %d", r.method, r.path, response.Code, response.Body, r.status)
	}

	return after.TotalAlloc - before.TotalAlloc
}

func serviceNumber(i int) string { return fmt.Sprintf("svc-%05d", i) }

// applySet returns a request that applies some services as a set, each with a route and five intentions.
func applySet(services int) sizedRequest {
	var resources []string

	for i := range services {
		resources = append(resources,
			fmt.Sprintf(`{"kind":"service","spec":{"name":%q,"ports":[{"name":"http","protocol":"http"}]}}`, serviceNumber(i)),
			fmt.Sprintf(`{"kind":"route","spec":{"name":%q,"rules":[{"to":[{"service":%q}]}]}}`, serviceNumber(i), serviceNumber(i)))

		for n := range 5 {
			resources = append(resources, fmt.Sprintf(`{"kind":"intention","spec":{"source":%q,"destination":%q,"action":"allow"}}`,
				serviceNumber((i+1+n)%services), serviceNumber(i)))
		}
	}

	return sizedRequest{http.MethodPost, "/v1/apply", `{"set":"all","prune":true,"resources":[` + strings.Join(resources, ",") + `]}`, http.StatusOK}
}

// meshOfSize returns the admin handler of a mesh in which each node runs ten services.
func meshOfSize(t *testing.T, services int) http.Handler {
	t.Helper()

	w := newWorldWithoutSockets(t, time.Hour)
	handler := w.api.Handler(true)
	applySet(services).allocated(t, handler)

	_, err := w.state.UpdateAtAnySize(t.Context(), func(tx *state.Tx) error {
		for i := range services {
			node := catalog.Node{Name: fmt.Sprintf("vm-%04d", i/10), Services: []string{"*"}}
			instance := catalog.Instance{Service: serviceNumber(i), ID: "one", Node: node.Name, Ports: []catalog.InstancePort{{Name: "http", Port: 80}}}

			if err := state.Nodes.Put(tx, node.Name, node); err != nil {
				return err
			}
			if err := state.Instances.Put(tx, instance.Key(), instance); err != nil {
				return err
			}
		}

		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	return handler
}

// TestOneResourceCostsTheSameInALargeMesh doesn't run in parallel, because it counts the whole process's allocations.
func TestOneResourceCostsTheSameInALargeMesh(t *testing.T) {
	const (
		intention = "/v1/intentions/default/svc-00070/default/"
		pair      = `{"source":"svc-00071","destination":"svc-00070"}`
	)

	requests := []sizedRequest{
		{"GET", intention + "svc-00050", "", 404},
		{"DELETE", intention + "svc-00050", "", 404},
		{"GET", "/v1/services/default/svc-00070x", "", 404},
		{"GET", "/v1/instances/default/svc-00070/vm-0007/two", "", 404},
		{"GET", "/v1/services/default/svc-00070", "", 200},
		{"GET", "/v1/intentions?prefix=svc-00070", "", 200},
		{"GET", "/v1/instances?namespace=default&prefix=svc-00070", "", 200},
		{"GET", "/v1/instances?node=vm-0007", "", 200},
		{"GET", "/v1/intentions/applicable?destination=svc-00070", "", 200},
		{"GET", "/v1/intentions/applicable?source=svc-00070", "", 200},
		{"GET", "/v1/intentions/enforcement?source=svc-00071&destination=svc-00070&revision=1", "", 200},
		{"POST", "/v1/explain", pair, 200},
		{"POST", "/v1/explain", `{"source":"svc-00070x","destination":"svc-00070"}`, 404},
		{"POST", "/v1/intentions/plan", `{"delete":[` + pair + `]}`, 200},
		{"POST", "/v1/intentions/enforce", pair, 200},
		{"PUT", intention + "svc-00070x", `{"source":"svc-00070x","destination":"svc-00070","action":"allow"}`, 200},
		{"PUT", intention + "svc-00070x", `{"source":"svc-00070x","destination":"svc-00070","action":"deny"}`, 200},
		{"PUT", intention + "svc-00070x", `{"source":"svc-00070x","destination":"svc-00070","action":"deny","mode":"observe"}`, 200},
		{"DELETE", intention + "svc-00070x", "", 200},
		{"PUT", "/v1/instances/default/svc-00070/vm-0007/one/drain", "{}", 200},
		{"DELETE", "/v1/instances/default/svc-00070/vm-0007/one/drain", "", 200},
		{"PUT", "/v1/nodes/vm-0007/drain", "{}", 200},
		{"DELETE", "/v1/nodes/vm-0007/drain", "", 200},
		{"GET", "/v1/nodes?refers_to=node/vm-0007", "", 200},
		{"GET", "/v1/intentions?refers_to=label/pci", "", 200},
		{"GET", "/v1/intentions/history?destination=svc-00070", "", 200},
		{"PUT", "/v1/namespaces/shop", `{"name":"shop"}`, 200},
		{"DELETE", "/v1/namespaces/shop", "", 200},
	}

	costs := func(services int) []uint64 {
		least := slices.Repeat([]uint64{math.MaxUint64}, len(requests))

		synctest.Test(t, func(t *testing.T) {
			handler := meshOfSize(t, services)

			for range 3 { // the first round fills caches, and evicts old history
				for i, r := range requests {
					least[i] = min(least[i], r.allocated(t, handler))
				}
			}
		})

		return least
	}

	small, large := costs(100), costs(1000)
	for i, r := range requests {
		if large[i] > 2*small[i] {
			t.Errorf("%s %s %s allocates %d bytes, and %d in a mesh of 10 times the size", r.method, r.path, r.body, small[i], large[i])
		}
	}
}

// TestSetsCostInProportionToTheirSize doesn't run in parallel, because it counts the whole process's allocations.
func TestSetsCostInProportionToTheirSize(t *testing.T) {
	steps := []string{"apply", "apply again", "delete"}

	costs := func(services int) (all []uint64) {
		synctest.Test(t, func(t *testing.T) {
			handler := newWorldWithoutSockets(t, time.Hour).api.Handler(true)
			for _, r := range []sizedRequest{applySet(services), applySet(services), {"DELETE", "/v1/sets/all?prune=true", "", 200}} {
				all = append(all, r.allocated(t, handler))
			}
		})

		return all
	}

	small, large := costs(50), costs(500)
	for i, step := range steps {
		if large[i] > 15*small[i] {
			t.Errorf("%s: 10 times the resources allocate %d times as much", step, large[i]/small[i])
		}
	}
}
