package sim

import (
	"context"
	"sync/atomic"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

// Proxy is a stand-in for mesh-proxy. It uses mesh-proxy's feed client and disk cache, but carries no traffic.
type Proxy struct {
	// OnApply, if set, is called with every plan, from the proxy's goroutine. Set it before the host starts.
	OnApply func(*Plan)
	// RoleProbeActivity increases whenever the proxy serves a role probe.
	RoleProbeActivity atomic.Int64
	// Changes counts the updates that changed more than the revision.
	Changes atomic.Int64

	host    *Host
	process *process
	roles   roleTracker
	plan    atomic.Pointer[Plan]
}

// Plan returns what the proxy is enforcing. The plan is empty if the proxy isn't running or hasn't received one.
func (p *Proxy) Plan() *Plan {
	plan := p.plan.Load()
	if plan == nil {
		return &Plan{}
	}

	return plan
}

func (p *Proxy) start() {
	host := p.host
	p.roles = p.newRoleTracker()
	handler := feedHandler{p}
	feedClient := feed.NewClient(feed.ClientConfig{
		Socket: host.config.Proxy.Socket,
		Dialer: host.Net,
		Proxy:  host.config.Proxy.ID,

		Log:       host.mesh.history.logger(host.String() + " proxy"),
		Watcher:   handler,
		Following: p.roles.SetFollowing,
		Cache:     feed.NewDiskCache(host.config.Proxy.StateDir),
	})

	p.process = startProcess(func(ctx context.Context) {
		host.machine.servePort(agent.DefaultMeshPort, p.handshake)
		defer host.machine.closePort(agent.DefaultMeshPort)
		defer p.plan.Store(nil)
		defer p.startRoleProbes(ctx)()

		if err := feedClient.Run(ctx, handler); err != nil {
			host.mesh.t.Errorf("the proxy of %s exited: %v", host, err)
		}
	})
}

// feedHandler implements feed.Handler and feed.Watcher.
type feedHandler struct{ proxy *Proxy }

func (h feedHandler) Apply(_ context.Context, update feed.Update) (feed.Result, error) {
	if err := update.Config.Validate(); err != nil {
		return feed.Result{}, err
	}

	if !update.RevisionOnly() {
		h.proxy.Changes.Add(1)
	}

	plan := &Plan{Config: update.Config, Leaves: update.Keys}
	h.proxy.plan.Store(plan)
	h.proxy.roles.Update(update.Config, update.Keys)

	if h.proxy.OnApply != nil {
		h.proxy.OnApply(plan)
	}

	return feed.Result{}, nil
}

// Watch responds like an idle proxy.
func (feedHandler) Watch(ctx context.Context, query flow.Query, _ func(flow.Answer) error) error {
	if query.Want == flow.Activity {
		<-ctx.Done()
	}

	return nil
}
