package rpc_test

import (
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/server/state"
)

// at returns a context in which calls come from the holder of leaf at an address.
func at(ctx context.Context, leaf *ca.Leaf, ip string) context.Context {
	ctx = as(ctx, leaf)
	p, _ := peer.FromContext(ctx)
	p.Addr = &net.TCPAddr{IP: net.ParseIP(ip), Port: 40000}
	return ctx
}

// insist connects as agents do, to one server after the other, until ctx ends. It sends
// every refusal, and nil whenever it is connected.
func (c *several) insist(ctx context.Context, leaf *ca.Leaf, session, ip string, news func(error)) {
	for i := 0; ctx.Err() == nil; i++ {
		server := c.servers[[]string{"s1", "s2", "s3"}[i%3]]
		s, err := server.tryPipe(at(ctx, leaf, ip), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: session, Address: ip + ":7443"})
		if ctx.Err() != nil {
			return
		}
		news(err)
		if err == nil {
			s.beat(ctx)
			<-s.done //nolint:errcheck // however it ended
		}
		<-time.After(time.Second)
	}
}

// TestCloneIsKeptOut: two machines with one identity, and a pinned name, want to be
// connected all the time. The first one is, whatever the second does.
func TestCloneIsKeptOut(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		leaf := c.servers["s1"].join("vm-a", "web")
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		original, err := c.servers["s1"].tryPipe(at(ctx, leaf, "10.0.0.5"), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "original", Address: "10.0.0.5:7443"})
		if err != nil {
			t.Fatal(err)
		}
		living, end := context.WithCancel(ctx)
		original.beat(living)
		wait(time.Second)
		revision := c.servers["s1"].state.Snapshot().Position().Revision

		said := make(chan error, 1000)
		go c.insist(ctx, leaf, "clone", "10.0.0.9", func(err error) { said <- err })
		wait(10 * time.Minute)
		for refusals := len(said); refusals > 0; refusals-- {
			err := <-said
			reason, _ := meshpb.ReasonOf(err)
			if reason != meshpb.ReasonNodeCloned || !strings.Contains(err.Error(), "vm-a belongs to the host at 10.0.0.5:7443") || !strings.Contains(err.Error(), "10.0.0.9") {
				t.Fatalf("the clone is told: %v", err)
			}
		}
		lease := c.lease("vm-a")
		if lease.Session != "original" || lease.Epoch != 1 || len(lease.Rivals) != 1 || lease.Rivals[0].Address != "10.0.0.9" {
			t.Errorf("after ten minutes: %+v", lease)
		}
		if writes := c.servers["s1"].state.Snapshot().Position().Revision - revision; writes > 12 {
			t.Errorf("a clone made %d writes in ten minutes", writes)
		}

		// The original may only be rebooting, so the clone stays out.
		end()
		original.hangUp()
		wait(rpc.DefaultLease + 10*time.Second)
		if lease := c.lease("vm-a"); lease.Session != "original" || !lease.Lost {
			t.Errorf("after the end of the original: %+v", lease)
		}
		cancel()
		wait(time.Second)
	})
}

// TestRestartedHostGoesOn: whoever takes the place of an agent that is gone does not
// wait for its lease to end.
func TestRestartedHostGoesOn(t *testing.T) {
	t.Parallel()
	rows := map[string]struct {
		ends   bool // the kernel has closed the connection
		server string
		within time.Duration
		dead   string // a server that has died as well
	}{
		"agent restarted":                 {true, "s1", 0, ""},
		"agent restarted, another server": {true, "s2", 0, ""},
		"power cut":                       {false, "s1", 7 * time.Second, ""},
		"power cut, another server":       {false, "s3", 7 * time.Second, ""},
		"power cut, its server's too":     {false, "s2", 0, "s1"},
	}
	for name, row := range rows {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
				leaf := c.servers["s1"].join("vm-a", "web")
				living, end := context.WithCancel(t.Context())
				before := c.servers["s1"].dialPipe(leaf, "before")
				before.beat(living)
				wait(time.Minute)
				end()
				if row.ends {
					before.hangUp()
				}
				if row.dead != "" {
					c.partition(true, row.dead)
				}
				began := time.Now()
				after := c.servers[row.server].dialPipe(leaf, "after")
				if took := time.Since(began); took > row.within {
					t.Errorf("connected after %s", took)
				}
				wait(time.Second)
				if lease := c.lease("vm-a"); lease.Session != "after" || len(lease.Rivals) != 0 {
					t.Errorf("%+v", lease)
				}
				before.cut()
				after.hangUp()
			})
		})
	}
}

// TestCloneInAGap: a clone that starts while the original changes its server gets in,
// until the original is back.
func TestCloneInAGap(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		leaf := c.servers["s1"].join("vm-a", "web")
		ctx, cancel := context.WithCancel(t.Context())
		c.servers["s1"].dialPipe(leaf, "original").hangUp()
		connected := make(chan error, 1000)
		go c.insist(ctx, leaf, "clone", "10.0.0.9", func(err error) { connected <- err })
		if err := <-connected; err != nil {
			t.Fatalf("nobody is connected: %v", err)
		}
		wait(time.Second)
		back := c.servers["s2"].dialPipe(leaf, "original")
		back.beat(ctx)
		wait(time.Minute)
		if lease := c.lease("vm-a"); lease.Session != "original" || lease.Epoch != 3 {
			t.Errorf("a minute later: %+v", lease)
		}
		if reason, _ := meshpb.ReasonOf(<-connected); reason != meshpb.ReasonNodeCloned {
			t.Errorf("the clone is told %q", reason)
		}
		cancel()
		back.hangUp()
		wait(time.Second)
	})
}

// TestCloneTakesOver: with a token of --replace the newcomer is the node, by the word of
// an operator.
func TestCloneTakesOver(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		s1 := c.servers["s1"]
		leaf := s1.join("vm-a", "web")
		ctx, cancel := context.WithCancel(t.Context())
		original := s1.dialPipe(leaf, "original")
		original.beat(ctx)
		if _, err := s1.tryPipe(as(ctx, leaf), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "clone"}); err == nil {
			t.Fatal("the clone is in")
		}
		who := newIdentity(t)
		joined, err := s1.rpc.Join(ctx, &meshpb.JoinRequest{FeatureLevel: catalog.FeatureLevel, Secret: s1.token("vm-a", true), Csr: who.csr, Node: "vm-a"})
		if err != nil {
			t.Fatal(err)
		}
		taken := c.servers["s2"].dialPipe(who.leaf(t, joined.GetChain()), "clone")
		taken.beat(ctx)
		if reason, _ := meshpb.ReasonOf(<-original.done); reason != meshpb.ReasonNodeReplaced && reason != meshpb.ReasonSuperseded {
			t.Errorf("the original's stream ended by %q", reason)
		}
		if _, err := s1.tryPipe(as(ctx, leaf), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "original"}); err == nil {
			t.Error("the original is in again")
		}
		if rec, _ := state.Leases.Get(s1.state.Snapshot(), "vm-a"); rec.Value.Session != "clone" {
			t.Errorf("%+v", rec.Value)
		}
		cancel()
		taken.hangUp()
		wait(time.Second)
	})
}

// Older agents start a new session on every restart, so only their addresses identify them.
func TestCloneIsRecognizedByItsAddresses(t *testing.T) {
	t.Parallel()

	for name, row := range map[string]struct {
		source, advertised string
		recognized         bool
	}{
		"behind the same NAT":         {"10.0.0.5", "10.0.0.9:7443", true},
		"with a copied advertise":     {"10.0.0.9", "10.0.0.5:7443", true},
		"at the original's addresses": {"10.0.0.5", "10.0.0.5:7443", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
				leaf := c.servers["s1"].join("vm-a", "web")
				isRejected := func(session, source, advertised string) bool {
					pipe, err := c.servers["s2"].tryPipe(at(t.Context(), leaf, source), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: session, Address: advertised})
					if err == nil {
						pipe.hangUp()
					}

					wait(time.Second)

					return err != nil
				}

				original, err := c.servers["s1"].tryPipe(at(t.Context(), leaf, "10.0.0.5"), &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "original", Address: "10.0.0.5:7443"})
				if err != nil {
					t.Fatal(err)
				}

				running, stop := context.WithCancel(t.Context())
				original.beat(running)
				wait(time.Second)

				if !isRejected("clone", row.source, row.advertised) {
					t.Error("the clone connected alongside the original")
				}

				stop()
				original.hangUp()
				wait(time.Minute)

				if isRejected("restarted", row.source, row.advertised) != row.recognized {
					t.Errorf("a new session at the clone's addresses: want rejected to be %t", row.recognized)
				}

				if isRejected("rebooted", "10.0.0.6", "10.0.0.6:7443") {
					t.Error("the original was rejected at a new address")
				}
			})
		})
	}
}
