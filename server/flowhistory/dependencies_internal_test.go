package flowhistory

import (
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/state"
)

func TestDependenciesFollowTheCallChain(t *testing.T) {
	t.Parallel()

	now := time.Now()
	m := New(Config{TrustDomain: "home.test"})
	local := func(name string) spiffe.ID { return spiffe.Service("home.test", "default", name) }

	call := func(source, destination spiffe.ID, decision flow.Verdict, age time.Duration) {
		at := now.Add(-age).Unix()
		m.ledger.add(&tally.Key{Call: flow.Call{Source: source, Destination: destination}, Decision: decision}, tally.Use{First: at, Last: at}, now)
	}
	call(local("edge"), local("web"), flow.Passed, 0)
	call(local("web"), local("catalog"), flow.Passed, 0)
	call(local("catalog"), local("web"), flow.Passed, 0)
	call(local("catalog"), local("inventory"), flow.Denied, 0)
	call(local("web"), local("retired"), flow.Passed, 2*time.Hour)
	call(local("batch"), local("reports"), flow.Passed, 0)

	// A peer mesh's service is unrelated to a local one of the same name.
	call(local("web"), spiffe.Service("far.test", "default", "batch"), flow.Passed, 0)
	call(spiffe.Service("far.test", "default", "edge"), local("reports"), flow.Passed, 0)

	dependencies := func(reader Reader) (names []string) {
		isEdge := func(name catalog.Name) bool { return name.Name == "edge" }
		for name := range m.Dependencies(reader, state.Load(nil), isEdge, now.Add(-time.Hour)) {
			names = append(names, name.Short())
		}
		slices.Sort(names)

		return names
	}

	if got, want := dependencies(Reader{}), []string{"catalog", "inventory", "web"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}

	limited := Reader{Call: func(c *flow.Call) bool { return c.Source.Name != "web" }}
	if got, want := dependencies(limited), []string{"web"}; !slices.Equal(got, want) {
		t.Errorf("a reader that can't see web's calls gets %q, want %q", got, want)
	}
}
