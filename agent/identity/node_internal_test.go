package identity

import (
	"testing"
	"time"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestSavedTrustDomainIsKnownBeforeTheIdentityIsLoaded(t *testing.T) {
	dir := check.Must(statedir.Open(t.TempDir() + "/state"))
	m := &Manager{cfg: Config{Dir: dir}}

	if got := m.SavedTrustDomain(); got != "" {
		t.Errorf("before joining: got %q, want none", got)
	}

	authority := check.Must(agenttest.NewAuthority())
	saved := join.Identity{
		TrustDomain: agenttest.TrustDomain,
		Node:        "a",
		Bundle:      check.Must(authority.Bundle()),
		Leaf:        check.Must(authority.Leaf(spiffe.Node(agenttest.TrustDomain, "a"), time.Hour)),
	}
	check.NoError(t, saved.Save(dir))

	if got := m.SavedTrustDomain(); got != agenttest.TrustDomain {
		t.Errorf("after a restart: got %q, want %q", got, agenttest.TrustDomain)
	}
}
