package agent

import (
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
)

// resolvedRolesLifetime is how long the results of the proxy's role probes apply. It repeats them every second.
const resolvedRolesLifetime = 5 * time.Second

// roleExchange is the agent's side of role probes. It reports the local instances' roles to the proxy, and keeps the results of the
// proxy's own probes for DNS. It is safe for concurrent use.
type roleExchange struct {
	host     *host
	resolved atomic.Pointer[resolvedRoles]
}

type resolvedRoles struct {
	byInstance map[catalog.InstanceKey]proxy.ResolvedRole
	received   time.Time
}

func (x *roleExchange) respond(query proxy.RoleQuery) proxy.RoleStatus {
	resolved := &resolvedRoles{byInstance: map[catalog.InstanceKey]proxy.ResolvedRole{}, received: time.Now()}
	for _, r := range query.Resolved {
		resolved.byInstance[r.Key] = r
	}

	x.resolved.Store(resolved)

	var status proxy.RoleStatus
	for _, service := range x.host.services.Snapshot().Services {
		status.Instances = append(status.Instances, x.localRole(service))
	}

	return status
}

func (x *roleExchange) localRole(service source.Service) proxy.LocalRole {
	h, d := x.host, service.Definition
	local := proxy.LocalRole{Service: d.Ref(), Instance: d.InstanceID()}

	// In the other order, a check that finishes in between would vouch for the previous process's role.
	local.Checked = h.checks.RoleChecked(source.Key(d), d.Checks)
	local.Role = h.checks.Role(source.Key(d), d.Checks)

	if local.Role == "" {
		local.Role = d.Meta[catalog.MetaRole]
	}

	health := h.proxy.AnnouncedHealth(d, h.health(service))
	local.Healthy = health.Health.Usable() && !health.Drain

	if local.Role != "" && !x.offline() && h.syncer.Status().Current {
		refusal, pending := h.syncer.Outcome(d)
		local.Confirmed = refusal == "" && !pending
	}

	return local
}

// lookup returns what the proxy's probes have found about an instance, if they are running.
func (x *roleExchange) lookup(key catalog.InstanceKey) (proxy.ResolvedRole, bool) {
	resolved := x.resolved.Load()
	if resolved == nil || time.Since(resolved.received) > resolvedRolesLifetime {
		return proxy.ResolvedRole{}, false
	}

	role, ok := resolved.byInstance[key]

	return role, ok
}

func (x *roleExchange) offline() bool {
	connection, _ := x.host.view.Connection()
	return connection == nil
}

func (x *roleExchange) connectionChanged() <-chan struct{} {
	_, changed := x.host.view.Connection()
	return changed
}
