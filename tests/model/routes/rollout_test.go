package routes_test

import (
	"cmp"
	"encoding/json"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/model/routes/reference"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestRolloutFallbacksAgree compares mesh-proxy, Envoy's weights and explain with the reference, for every combination of
// healthy versions. Version 0 is from an earlier rollout, and version 3 was deployed without one.
func TestRolloutFallbacksAgree(t *testing.T) {
	t.Parallel()

	st := state.New(store.NewMemory(), slog.New(slog.DiscardHandler))

	var running sync.WaitGroup
	running.Go(func() { _ = st.Run(t.Context()) })
	t.Cleanup(running.Wait)
	<-st.Ready()

	for title, rollout := range map[string]reference.Rollout{
		"running":        {Percent: 100, Retired: []string{"0"}},
		"done":           {Percent: 100, Retired: []string{"0", "1"}},
		"rolled back":    {Percent: 0, Retired: []string{"0", "2"}},
		"deployed again": {Percent: 100},
	} {
		for combination := range 32 {
			failover := combination&16 != 0
			mesh := versionedMesh(combination, failover)
			want := rollout.Serving(mesh.Instances, failover)

			shift := shiftOf(rollout)
			items := map[string][]byte{"shift": check.Must(json.Marshal(shift))}
			check.Must(st.Update(t.Context(), func(tx *state.Tx) error {
				return cmp.Or(write(tx, mesh, items), state.Shifts.Put(tx, name("api"), shift))
			}))

			request := reference.Request{Port: "main", Method: http.MethodGet, Path: "/", Header: http.Header{}}
			caller := callersOf(t, items)["main"]
			_, proxied, _ := caller.decide(request, 0)
			_, ways := explained(st.Snapshot(), request)
			spread := caller.router.Spread(caller.router.Actions[0], caller)

			if len(ways) != 1 || len(spread) != 1 {
				t.Fatalf("%s, %05b: want one destination, but explain has %d and Envoy %d", title, combination, len(ways), len(spread))
			}

			envoy := strings.Join(caller.instances[spread[0].Target], " ")
			if proxied.Instances != want || envoy != want || ways[0].Instances != want {
				t.Errorf("%s, %05b: mesh-proxy uses %q, Envoy %q and explain %q, want %q",
					title, combination, proxied.Instances, envoy, ways[0].Instances, want)
			}
		}
	}
}

// versionedMesh has one instance of each of four versions of api. Bit n of healthy is the health of version n.
func versionedMesh(healthy int, failover bool) reference.Mesh {
	mesh := reference.Mesh{
		Route:     reference.Object{"name": "api", "rules": []reference.Object{{}}},
		Policies:  map[string]reference.Object{"api": {"name": "api"}, "pay": {"name": "pay"}},
		Instances: []reference.Instance{{Service: "pay", ID: "pay", Healthy: true}},
	}
	if failover {
		mesh.Policies["api"]["failover"] = []reference.Object{{"service": "pay"}}
	}

	for n := range 4 {
		version := strconv.Itoa(n)
		mesh.Instances = append(mesh.Instances, reference.Instance{
			Service: "api", ID: "v" + version, Meta: map[string]string{"version": version}, Healthy: healthy>>n&1 == 1,
		})
	}

	return mesh
}

func shiftOf(rollout reference.Rollout) state.Shift {
	shift := traffic.Shift{To: traffic.Version{"version": "2"}, From: []traffic.Version{{"version": "1"}}, Percent: rollout.Percent}
	for _, version := range rollout.Retired {
		shift.Retired = append(shift.Retired, traffic.Version{"version": version})
	}

	return state.Shift{Shift: shift}
}
