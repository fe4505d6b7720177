package agent_test

import (
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/agent/agenttest"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/tests/testutil/check"
)

// saveIdentity gives the host a node certificate that expires at the given time.
func (b *bench) saveIdentity(expires time.Time) {
	b.t.Helper()
	key, err := ca.GenerateKey()
	check.NoError(b.t, err)
	chain, err := b.server.Authority.Sign(key.Public(), spiffe.Node(agenttest.TrustDomain, "vm-a"), expires.Add(-time.Hour), expires)
	check.NoError(b.t, err)
	leaf, err := ca.NewLeaf(chain, key)
	check.NoError(b.t, err)
	bundle, err := b.server.Authority.Bundle()
	check.NoError(b.t, err)
	dir, err := statedir.Open(b.cfg.DataDir)
	check.NoError(b.t, err)
	identity := join.Identity{TrustDomain: agenttest.TrustDomain, Node: "vm-a", Servers: []string{b.server.Address}, Bundle: bundle, Leaf: leaf}
	check.NoError(b.t, identity.Save(dir))
}

func TestExpiredHostNamesTheCauseAndTheCommand(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	token, err := os.ReadFile(b.cfg.Join.TokenFile)
	check.NoError(t, err)
	check.NoError(t, os.Remove(b.cfg.Join.TokenFile))
	b.saveIdentity(time.Now().Add(-time.Minute))
	b.cfg.AwaitToken = true
	b.start()
	b.status("the agent reports the expiry", func(s localapi.Status) bool {
		text := s.NotCalling()
		return !s.NodeExpired.IsZero() && strings.Contains(text, "node certificate expired") &&
			strings.Contains(text, "meshctl token join --node vm-a --replace") && strings.Contains(text, b.cfg.Join.TokenFile)
	})
	b.write("join.token", string(token))
	b.status("the host has rejoined", func(s localapi.Status) bool {
		return s.Server.Server != "" && s.NodeExpired.IsZero() && s.JoinError == ""
	})
}

// A test can't set the clock back, so it makes the saved certificate valid instead. tests/deploy/vm uses a real clock.
func TestExpiredHostRecoversOnceItsCertificateIsValid(t *testing.T) {
	t.Parallel()

	b := newBench(t)
	check.NoError(t, os.Remove(b.cfg.Join.TokenFile))
	b.saveIdentity(time.Now().Add(-time.Minute))
	b.cfg.AwaitToken = true
	b.start()
	b.status("the agent suspects the clock", func(s localapi.Status) bool { return strings.Contains(s.JoinError, "clock") })

	valid := check.Must(b.server.Authority.Leaf(spiffe.Node(agenttest.TrustDomain, "vm-a"), time.Hour))
	dir := check.Must(statedir.Open(b.cfg.DataDir + "/leaves"))
	check.NoError(t, leaf.New(leaf.Config{Dir: dir}).Replace(valid))

	b.status("the host connects without a token", func(s localapi.Status) bool { return s.Server.Server != "" && s.JoinError == "" })
}

func TestJoinWaitsForTakeoverAndQuorum(t *testing.T) {
	t.Parallel()
	b := newBench(t)
	var attempts atomic.Int32
	b.refuse.Store(new(func(rpc string) error {
		if reasons := []meshpb.Reason{meshpb.ReasonNotStale, meshpb.ReasonNoQuorum}; rpc == "Join" {
			if n := int(attempts.Add(1)); n <= len(reasons) {
				return meshpb.Refuse(codes.Unavailable, reasons[n-1], "not yet", time.Now())
			}
		}
		return nil
	}))
	b.start()
	b.status("the host has joined", func(s localapi.Status) bool { return s.Server.Server != "" })
	if n := attempts.Load(); n != 3 {
		t.Errorf("%d attempts to join, want 3", n)
	}
}
