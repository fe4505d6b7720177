package rpc_test

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/tests/testutil/check"
)

// setStore makes the store available or unavailable to servers, which can still reach each other.
func (c *several) setStore(available bool, names ...string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, name := range names {
		if available {
			delete(c.cut, name)
		} else {
			c.cut[name] = time.Now()
		}
	}
}

// pausableAgent is a stand-in for an agent of s1 that understands pauses. It sends no heartbeats.
type pausableAgent struct {
	*session

	paused atomic.Bool
}

func (c *several) pausableAgent() *pausableAgent {
	hello := &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "a"}
	agent := &pausableAgent{session: check.Must(c.servers["s1"].tryPipe(as(c.t.Context(), c.nodes(1)[0]), hello))}

	go func() {
		for {
			select {
			case message := <-agent.down:
				if pause := message.GetPause(); pause != nil {
					agent.paused.Store(pause.GetActive())
				}
			case <-agent.ctx.Done():
				return
			}
		}
	}()

	return agent
}

func (a *pausableAgent) expect(t *testing.T, after time.Duration, want string) {
	t.Helper()
	wait(after)

	got := "served"
	if a.ctx.Err() != nil {
		got = "shed"
	} else if a.paused.Load() {
		got = "paused"
	}

	if got != want {
		t.Errorf("after another %s, the agent is %s, want %s", after, got, want)
	}
}

const (
	// shedDelay is the quorum timeout plus two polls.
	shedDelay = 2200 * time.Millisecond
	// pollDelay is how long a server lacks the store before it polls the others.
	pollDelay = 600 * time.Millisecond
)

func TestStoreOutageStarts(t *testing.T) {
	t.Parallel()

	all := []string{"s1", "s2", "s3"}
	tests := map[string]struct {
		members, lacking, unreachable, nonVoters []string
		old, want                                string
	}{
		"all servers":          {members: all, lacking: all, want: "paused"},
		"the only server":      {members: all[:1], lacking: all[:1], want: "paused"},
		"one server is down":   {members: all, lacking: all, unreachable: all[2:], want: "paused"},
		"only this server":     {members: all, lacking: all[:1], want: "shed"},
		"the third has it":     {members: all, lacking: all[:2], want: "shed"},
		"partitioned":          {members: all, lacking: all, unreachable: all[1:], want: "shed"},
		"half is no majority":  {members: all[:2], lacking: all, unreachable: all[1:], want: "shed"},
		"a non-voter confirms": {members: all, lacking: all, unreachable: all[2:], nonVoters: all[1:2], want: "shed"},
		"a server runs 0.5.0":  {members: all, lacking: all, old: "s3", want: "shed"},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
				var members []rpc.Member

				for _, name := range test.members {
					member := rpc.Member{Peer: c.peer("s1", name), NonVoter: slices.Contains(test.nonVoters, name)}
					if name == test.old {
						member.Call = func(context.Context, string, []byte) ([]byte, error) { return []byte("{}"), nil }
					}

					if slices.Contains(test.unreachable, name) {
						member.Call = func(ctx context.Context, _ string, _ []byte) ([]byte, error) {
							<-ctx.Done()
							return nil, ctx.Err()
						}
					}

					members = append(members, member)
				}

				c.members.Store("s1", members)

				agent := c.pausableAgent()
				c.setStore(false, test.lacking...)
				agent.expect(t, pollDelay+shedDelay, test.want)
				agent.expect(t, 30*time.Second, test.want)
			})
		})
	}
}

func TestPauseEnds(t *testing.T) {
	t.Parallel()

	tests := map[string]func(*several, *pausableAgent){
		"for this server last": func(c *several, agent *pausableAgent) {
			c.setStore(true, "s2", "s3")
			agent.expect(c.t, 1500*time.Millisecond, "paused")
			c.setStore(true, "s1")
			agent.expect(c.t, 200*time.Millisecond, "served")
			agent.expect(c.t, rpc.DefaultLease-time.Second, "served") // its lease timer has restarted
			agent.expect(c.t, 3*time.Second, "shed")
		},
		"for one other server only": func(c *several, agent *pausableAgent) {
			c.setStore(true, "s3")
			agent.expect(c.t, shedDelay, "shed")
		},
		"with a partition": func(c *several, agent *pausableAgent) {
			c.deaf("s2")
			c.deaf("s3")
			agent.expect(c.t, shedDelay, "shed")
		},
		"possibly, for an unreachable server": func(c *several, agent *pausableAgent) {
			c.deaf("s3")
			agent.expect(c.t, time.Minute, "paused")
			agent.expect(c.t, shedDelay, "shed")
		},
	}

	for name, end := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
				c.members.Store("s1", []rpc.Member{
					{Peer: c.peer("s1", "s1")}, {Peer: c.peer("s1", "s2")}, {Peer: c.peer("s1", "s3")},
				})

				agent := c.pausableAgent()
				c.setStore(false, "s1", "s2", "s3")
				agent.expect(t, 70*time.Second, "paused")

				if lease := c.lease("vm-0"); lease.Lost || lease.Epoch != 1 {
					t.Errorf("the lease changed during the pause: %+v", lease)
				}

				end(c, agent)
			})
		})
	}
}

func TestNewAgentsDuringAPause(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		c.members.Store("s1", []rpc.Member{{Peer: c.peer("s1", "s1")}})

		server, leaf := c.servers["s1"], c.nodes(1)[0]
		c.setStore(false, "s1")
		wait(5 * time.Second)

		connect := func(header string) (time.Duration, error) {
			ctx := metadata.NewIncomingContext(as(t.Context(), leaf), metadata.Pairs(meshpb.WaitHeader, header))
			started := time.Now()
			_, err := server.tryPipe(ctx, &meshpb.Hello{FeatureLevel: catalog.FeatureLevel, Session: "a"})

			return time.Since(started), err
		}

		for header, want := range map[string]time.Duration{"": 0, "-1s": 0, "1s": time.Second, "1h": meshpb.MaxWait} {
			if took, err := connect(header); took != want || reasonOf(err) != meshpb.ReasonNoQuorum {
				t.Errorf("wait %q: got %v after %s, want a rejection after %s", header, err, took, want)
			}
		}

		time.AfterFunc(time.Second, func() { c.setStore(true, "s1") })

		if took, err := connect("5s"); err != nil || took > 1200*time.Millisecond {
			t.Errorf("got %v after %s, want a welcome as soon as the store is back", err, took)
		}
	})
}
