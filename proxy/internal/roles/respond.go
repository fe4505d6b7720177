package roles

import (
	"context"
	"encoding/json"
	"io"
	"net"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
)

const (
	// agentTimeout is how long the agent may take to respond before it counts as down.
	agentTimeout = time.Second
	// statusLifetime is how long one response from the agent serves all probes. It is also the minimum pause between two responses on
	// a connection.
	statusLifetime = 200 * time.Millisecond
	// idleTimeout is how long a destination waits for the next probe.
	idleTimeout = 3 * probeInterval
)

// Serve responds to probes for the instance that serverName selects, until the caller stops, ctx is done, or allowed returns false.
// conn must be authenticated. Serve doesn't close it.
func (t *Tracker) Serve(ctx context.Context, conn net.Conn, serverName string, allowed func() bool) {
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Now()) })
	defer stop()

	var probe [1]byte

	for ctx.Err() == nil && allowed() {
		_ = conn.SetDeadline(time.Now().Add(idleTimeout)) // if this fails, so does the read
		if _, err := io.ReadFull(conn, probe[:]); err != nil {
			return
		}

		claim, ok := t.localClaim(ctx, serverName)
		if !ok || !allowed() {
			return
		}

		if err := json.NewEncoder(conn).Encode(claim); err != nil {
			return
		}

		retry.Sleep(ctx, statusLifetime)
	}
}

// localClaim returns the claim of a local instance. It never claims a role for which the proxy would refuse calls.
func (t *Tracker) localClaim(ctx context.Context, serverName string) (Claim, bool) {
	plan := t.plan.Load()

	index := slices.IndexFunc(plan.Inbounds, func(in proxy.Inbound) bool { return in.ServerName == serverName })
	if index < 0 || plan.Roles == nil {
		return Claim{}, false
	}

	port := plan.Inbounds[index]
	claim := Claim{Node: plan.Roles.Node, Instance: port.InstanceID(), Rank: Frozen}

	for _, in := range plan.Inbounds {
		if in.Role != nil && in.Role.ServerName == serverName {
			claim.Role = in.Role.Name
		}
	}

	for _, local := range t.agentStatus(ctx, plan).Instances {
		if local.Service != serviceName(port.Service) || local.Instance != claim.Instance {
			continue
		}

		claim.Rank, claim.Healthy = rankOf(local), local.Healthy
		if local.Role != claim.Role { // the plan is about to change
			claim.Role = ""
		}
	}

	return claim, true
}

func rankOf(local proxy.LocalRole) Rank {
	switch {
	case !local.Checked:
		return Frozen
	case local.Confirmed:
		return Confirmed
	default:
		return Current
	}
}

// cachedStatus is the agent's latest response, which is empty if there was none.
type cachedStatus struct {
	proxy.RoleStatus

	plan     *hostPlan // in effect before the query
	received time.Time
}

// agentStatus returns a recent status that is no older than plan. Concurrent probes share one query.
func (t *Tracker) agentStatus(ctx context.Context, plan *hostPlan) proxy.RoleStatus {
	cached := <-t.status

	if cached.plan != plan || time.Since(cached.received) > statusLifetime {
		status, _ := t.askAgent(ctx) // without the agent, claims are frozen
		cached = cachedStatus{RoleStatus: status, plan: plan, received: time.Now()}
	}

	t.status <- cached

	return cached.RoleStatus
}

func (t *Tracker) askAgent(ctx context.Context) (status proxy.RoleStatus, ok bool) {
	if t.cfg.AskAgent == nil || t.plan.Load().Roles == nil {
		return proxy.RoleStatus{}, false
	}

	ctx, cancel := context.WithTimeout(ctx, agentTimeout)
	defer cancel()

	status, err := t.cfg.AskAgent(ctx, proxy.RoleQuery{Resolved: t.resolvedRoles()})

	return status, err == nil
}

func serviceName(id spiffe.ID) catalog.Name {
	return catalog.Name{Namespace: id.Namespace, Name: id.Name}
}
