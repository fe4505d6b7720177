package api

import (
	"fmt"
	"runtime/pprof"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// readyAge is the maximum time since the last contact with a leader for a server to be ready.
const readyAge = 2 * time.Second

// health is the liveness check. It succeeds whenever the server is running.
func (a *API) health(*call) (any, error) { return map[string]string{"status": "ok"}, nil }

// ready is the readiness check. It succeeds if the server has the state and knows of a leader that accepts writes.
func (a *API) ready(*call) (any, error) {
	select {
	case <-a.cfg.State.Ready():
	default:
		return nil, &client.Error{Code: client.CodeUnavailable, Message: "the state is not loaded yet"}
	}
	if age := a.cfg.Age(); age > readyAge {
		return nil, &client.Error{
			Code: client.CodeUnavailable, Message: fmt.Sprintf("no contact with a leader for %s", age.Round(100*time.Millisecond)),
			Next: "run meshctl members against any reachable server",
		}
	}
	return map[string]string{"status": "ready"}, nil
}

func (a *API) roots(c *call) (any, error) { return a.cfg.Authority.Roots(c.Context()) }

func (a *API) status(c *call) (any, error) {
	s, err := a.fresh(c)
	if err != nil {
		return nil, err
	}
	out := a.cfg.Info
	out.Position = s.Position()
	out.FeatureLevel, out.Cluster = s.FeatureLevel(), s.ClusterID()
	out.Nodes = state.Nodes.Len(s)
	for _, lease := range state.Leases.All(s) {
		if lease.Err == nil && !lease.Value.Lost {
			out.Connected++
		}
	}
	out.Held = a.cfg.Fleet.Held()
	out.Proxies = a.cfg.Fleet.Proxies()
	for i, p := range out.Proxies {
		lease, ok := state.Leases.Get(s, p.Node)
		out.Proxies[i].Connected = ok && lease.Err == nil && !lease.Value.Lost
	}
	out.Members = a.cfg.Cluster.Members(c.Context(), false)
	return out, nil
}

// releaseNodes ends the quarantine that began when too many nodes went silent at once, so that they can be declared lost.
func (a *API) releaseNodes(c *call) (any, error) {
	out := client.Released{Nodes: a.cfg.Fleet.Held()}
	if out.Nodes == nil {
		out.Nodes = []string{}
	}
	if len(out.Nodes) > 0 && !state.IsDryRun(c.Context()) {
		a.cfg.Fleet.Release()
	}
	return out, nil
}

// metrics serves this server's metrics in the requested format.
func (a *API) metrics(c *call) (any, error) {
	a.cfg.Metrics.ServeHTTP(c.out, c.Request)
	return written{}, nil
}

// debug serves one part of a support bundle that only the server can provide.
func (a *API) debug(c *call) (any, error) {
	switch part := c.PathValue("part"); part {
	case "config":
		return a.cfg.Settings, nil
	case "goroutines":
		return c.profile("goroutine", 2)
	case "heap":
		return c.profile("heap", 0)
	default:
		return nil, apierr.NotFound("part", part, client.DebugParts())
	}
}

// profile writes a runtime profile, which contains stacks and addresses but no memory contents.
func (c *call) profile(name string, form int) (any, error) {
	c.out.Header().Set("Content-Type", "application/octet-stream")
	_ = pprof.Lookup(name).WriteTo(c.out, form) // an error means that the client is gone
	return written{}, nil
}

func (a *API) members(c *call) (any, error) {
	return client.Members{Members: a.cfg.Cluster.Members(c.Context(), true), Held: a.cfg.Fleet.Held()}, nil
}

func (a *API) transfer(c *call) (any, error) {
	req, err := optionalBody[client.TransferRequest](c, "transfer")
	if err != nil {
		return nil, err
	}
	leader, err := a.cfg.Cluster.Transfer(c.Context(), req.To)
	if err != nil {
		return nil, err
	}
	return client.Transferred{Leader: leader}, nil
}

func (a *API) removeServer(c *call) (any, error) {
	removed, err := a.cfg.Cluster.Remove(c.Context(), c.PathValue("name"))
	if err != nil {
		return nil, err
	}
	return removed, nil
}
