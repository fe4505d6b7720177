package consulapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
)

// remoteAliasInterval is how often aliases of other nodes are compared with the agent's copy of the catalog.
const remoteAliasInterval = time.Second

// A reporter supplies the status of alias checks and broken checks. They run as TTL checks, so their results survive a restart.
type reporter struct {
	server *Server
	// others is the catalog for aliases of other nodes. It uses the default token, because the agent doesn't store its clients' tokens.
	others *Directory
	// next is how long until the checks must be reported again.
	next time.Duration
}

// reportChecks runs a reporter until ctx is done.
func reportChecks(ctx context.Context, s *Server) {
	r := reporter{server: s, others: NewDirectory(s, s.cfg.DefaultTokenFile)}
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { _ = r.others.Run(ctx) })
	var due changes.Signal
	timer := time.AfterFunc(time.Hour, due.Announce)
	defer timer.Stop()
	_ = changes.Follow(func(context.Context) {
		r.next = consul.ReportedTTL / 2
		for _, one := range s.registered() {
			if one.hasReportedChecks {
				r.report(s.host.Checks, source.Key(one.Definition), one.Definition.Ref().Namespace, one.Checks)
			}
		}
		checks, _ := s.NodeChecks.registered()
		r.report(s.NodeChecks.group, nodeKey, catalog.DefaultNamespace, checks)
		timer.Reset(r.next)
	}, due.Next, s.Changed, s.host.Services().Changed, s.host.Checks.Changed, s.NodeChecks.group.Changed)(ctx)
}

func (r *reporter) report(group *check.Group, key, namespace string, checks []consul.Check) {
	for _, c := range checks {
		health, output := catalog.HealthCritical, c.Broken
		if c.Alias != nil {
			health, output = r.alias(namespace, c)
		}
		if output != "" {
			_ = group.Report(key, c.Check.Name, health, output) // on error, the check isn't running yet
		}
	}
}

// alias returns the worst status among the checks of an alias's target. The output is empty if the status isn't known yet. It never
// quotes the target's checks, which the alias's owner may not be allowed to read.
func (r *reporter) alias(namespace string, c consul.Check) (health catalog.Health, output string) {
	node := cmp.Or(c.Alias.Node, r.server.host.Node)
	target := fmt.Sprintf("node %q", node)
	if c.Alias.Service != "" {
		target = fmt.Sprintf("service ID %q on %s", c.Alias.Service, target)
	}
	var err error
	if node == r.server.host.Node {
		health = r.local(namespace, c)
	} else {
		health, err = r.remote(namespace, *c.Alias)
	}
	switch {
	case errors.Is(err, consul.ErrNotLoaded):
		return "", ""
	case err != nil:
		return catalog.HealthCritical, fmt.Sprintf("cannot look up %s: %v", target, err)
	case health == "":
		return catalog.HealthCritical, target + " was not found"
	}
	return health, target + " is " + string(health)
}

// local returns the health of an alias's target on this node, or "" if it doesn't exist. The alias itself doesn't count.
func (r *reporter) local(namespace string, c consul.Check) catalog.Health {
	host := &r.server.host
	_, states := r.server.NodeChecks.all()
	target := new(instance)
	if id := c.Alias.Service; id != "" {
		services := r.server.hosted.find(handle{byID, id})
		at := slices.IndexFunc(services, func(h *hosted) bool { return h.Definition.Ref().Namespace == namespace })
		if at < 0 {
			return ""
		} else if services[at].Drain {
			return catalog.HealthCritical
		}
		states = host.States(services[at].Service)
		target.External = services[at].Definition.External
		target.listed = consul.ListedOf(services[at].Listing)
	}
	var others []catalog.CheckState
	for _, state := range states {
		if state.Name != c.Check.Name {
			others = append(others, state.CheckState())
		}
	}
	return catalog.Health(statusOf(catalog.WorstHealth(target.relevantChecks(others, false))))
}

// remote is like local for another node.
func (r *reporter) remote(namespace string, alias consul.Alias) (catalog.Health, error) {
	if r.server.cfg.DefaultTokenFile == "" {
		return "", errors.New("an alias of another node requires consul_api.default_token_file in agent.hcl")
	}
	r.next = remoteAliasInterval
	m, err := r.others.current()
	if err != nil {
		return "", err
	}
	m.mu.RLock()
	defer m.mu.RUnlock()
	n, found := m.nodes[alias.Node]
	found = found && alias.Service == ""
	checks := api.HealthChecks{nodeCheck(alias.Node, n.stale || m.down[alias.Node])}
	for _, i := range m.members(nodeTopic(alias.Node)) {
		if checks = append(checks, i.nodeChecks()...); i.Ref().Namespace == namespace && i.serviceID() == alias.Service {
			found, checks = true, append(append(checks, nodeCheck(i.Node, i.status.Stale)), i.checks()...)
		}
	}
	if !found {
		return "", nil
	}
	return catalog.Health(statusOf(catalog.Health(checks.AggregatedStatus()))), nil
}
