package rpc_test

import (
	"context"
	"encoding/json"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/server/rpc"
	"github.com/meshd/meshd/tests/testutil/check"
)

// relayDelay is how long a server needs to shed its agents if only another server sees the one with the store.
const relayDelay = pollDelay + 2*shedDelay

// topology describes the servers' view of each other. Links are written like "s1-s3", and cover both directions.
type topology struct {
	servers []string
	// cut links drop all requests. Slow ones take 1.5 s to respond.
	cut, slow []string
}

var (
	threeServers = []string{"s1", "s2", "s3"}
	fiveServers  = []string{"s1", "s2", "s3", "s4", "s5"}
)

// connect makes every server poll all others. Deaf servers drop requests too.
func (c *several) connect(network topology) {
	for _, from := range network.servers {
		var members []rpc.Member

		for _, to := range network.servers {
			link := min(from, to) + "-" + max(from, to)
			peer := c.peer(from, to)
			call := peer.Call

			peer.Call = func(ctx context.Context, method string, request []byte) ([]byte, error) {
				if slices.Contains(network.cut, link) || c.silenced(to) {
					<-ctx.Done()
					return nil, ctx.Err()
				}

				if slices.Contains(network.slow, link) {
					select {
					case <-time.After(1500 * time.Millisecond):
					case <-ctx.Done():
					}
				}

				return call(ctx, method, request)
			}

			members = append(members, rpc.Member{Peer: peer})
		}

		c.members.Store(from, members)
	}
}

// TestPartitionHidesTheStore checks the agents of s1 while only the last server has the store.
func TestPartitionHidesTheStore(t *testing.T) {
	t.Parallel()

	tests := map[string]struct {
		network topology
		within  time.Duration
	}{
		"another server sees it": {topology{servers: threeServers, cut: []string{"s1-s3"}}, relayDelay},
		"one of three others sees it": {
			topology{servers: fiveServers, cut: []string{"s1-s5", "s2-s5", "s3-s5"}}, relayDelay,
		},
		"over a slow link": {
			topology{servers: threeServers, cut: []string{"s1-s3"}, slow: []string{"s2-s3"}}, 8 * time.Second,
		},
		"no server sees it": {
			topology{servers: threeServers, cut: []string{"s1-s3", "s2-s3"}}, time.Minute + shedDelay,
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			servers := test.network.servers
			clusterOf(t, servers, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
				c.connect(test.network)

				agent := c.pausableAgent()
				c.setStore(false, servers[:len(servers)-1]...)
				agent.expect(t, test.within, "shed")
			})
		})
	}
}

// TestPauseDuringAPartition has s1 learn about s3 only from s2. Its agent must move only if s3 keeps the store.
func TestPauseDuringAPartition(t *testing.T) {
	t.Parallel()

	tests := map[string]func(*several, *pausableAgent){
		"s3 notices the pause last": func(c *several, agent *pausableAgent) {
			c.setStore(false, "s1", "s2")
			wait(1500 * time.Millisecond)
			c.setStore(false, "s3")
			agent.expect(c.t, 30*time.Second, "paused")
		},
		"s3 dies before it notices": func(c *several, agent *pausableAgent) {
			c.setStore(false, "s1", "s2")
			wait(time.Second)
			c.deaf("s3")
			agent.expect(c.t, 30*time.Second, "paused")
		},
		"s2 lost the store long before": func(c *several, agent *pausableAgent) {
			c.setStore(false, "s2")
			agent.expect(c.t, 5*time.Second, "served")
			c.setStore(false, "s1", "s3")
			agent.expect(c.t, 30*time.Second, "paused")
		},
		"s2 last saw s3 before it died": func(c *several, agent *pausableAgent) {
			c.setStore(false, "s2")
			wait(5 * time.Second)
			c.deaf("s3")
			wait(time.Second)
			c.setStore(false, "s1")
			agent.expect(c.t, 30*time.Second, "paused")
		},
		"the pause ends for s1 last": func(c *several, agent *pausableAgent) {
			c.setStore(false, threeServers...)
			wait(10 * time.Second)
			c.setStore(true, "s3")
			wait(time.Second)
			c.setStore(true, "s2")
			agent.expect(c.t, 900*time.Millisecond, "paused")
			c.setStore(true, "s1")
			agent.expect(c.t, 200*time.Millisecond, "served")
		},
		"the pause ends only for s3": func(c *several, agent *pausableAgent) {
			c.setStore(false, threeServers...)
			agent.expect(c.t, 10*time.Second, "paused")
			c.setStore(true, "s3")
			agent.expect(c.t, 2*shedDelay, "shed")
		},
	}

	for name, scenario := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
				c.connect(topology{servers: threeServers, cut: []string{"s1-s3"}})
				scenario(c, c.pausableAgent())
			})
		})
	}
}

// TestOldReportsOfHealthExpire has s3 fail just after it has reported the store, and return as the pause ends.
func TestOldReportsOfHealthExpire(t *testing.T) {
	t.Parallel()
	cluster3(t, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		c.connect(topology{servers: threeServers})

		agent := c.pausableAgent()
		c.setStore(false, "s1", "s2")
		wait(time.Second)
		c.partition(true, "s3")
		agent.expect(t, 20*time.Second, "paused")

		c.partition(false, "s3")
		agent.expect(t, 1500*time.Millisecond, "paused")
		c.setStore(true, "s1", "s2")
		agent.expect(t, 200*time.Millisecond, "served")
	})
}

// TestServersDoNotEchoHealth has s2 and s3 both see s4, and each other. They confirm the pause once it includes s4.
func TestServersDoNotEchoHealth(t *testing.T) {
	t.Parallel()

	servers := fiveServers[:4]
	clusterOf(t, servers, func(t *testing.T, c *several) { //nolint:thelper // the body of the test
		c.connect(topology{servers: servers})

		agent := c.pausableAgent()
		c.setStore(false, "s2", "s3")
		wait(6 * time.Second)

		// A 0.6.0 server reads only this field, and sheds its agents without it.
		var released struct {
			LacksStore bool `json:"lacks_store"`
		}

		reply := check.Must(c.servers["s2"].rpc.ServeFleet(t.Context(), []byte(`{"store_contact":true}`)))
		check.NoError(t, json.Unmarshal(reply, &released))

		if released.LacksStore {
			t.Errorf("s2 confirms the outage, although it sees servers with the store: %s", reply)
		}

		c.setStore(false, "s1", "s4")
		agent.expect(t, 70*time.Second, "paused")
	})
}
