package consulapi

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/client"
)

// proxyWait is how long one request waits for a Connect service to become ready.
const proxyWait = 5 * time.Second

// echoOf returns what Consul would list for a registration: the service, and then its sidecar if it has one. Nomad registers a service
// again at every sync unless both match what it sent.
func echoOf(sent *api.AgentServiceRegistration) []api.AgentService {
	echo := func(r *api.AgentServiceRegistration) api.AgentService {
		return api.AgentService{
			Kind: r.Kind, ID: r.ID, Service: r.Name, Namespace: sent.Namespace, Address: r.Address, Port: r.Port, Proxy: r.Proxy,
			Tags: append([]string{}, r.Tags...), Meta: maps.Collect(maps.All(r.Meta)), TaggedAddresses: r.TaggedAddresses,
			EnableTagOverride: r.EnableTagOverride, Weights: *cmp.Or(r.Weights, &api.AgentWeights{Passing: 1, Warning: 1}),
		}
	}
	service := echo(sent)
	if sent.Connect == nil || sent.Connect.SidecarService == nil {
		return []api.AgentService{service}
	}
	sidecar := echo(sent.Connect.SidecarService)
	sidecar.Kind, sidecar.ID, sidecar.Service = api.ServiceKindConnectProxy, service.ID+nomad.SidecarSuffix, service.Service+nomad.SidecarSuffix
	if len(sidecar.Tags) == 0 {
		sidecar.Tags = service.Tags
	}
	if len(sidecar.Meta) == 0 {
		sidecar.Meta = service.Meta
	}
	sidecar.Proxy = cmp.Or(sidecar.Proxy, &api.AgentServiceConnectProxyConfig{})
	sidecar.Proxy.DestinationServiceName, sidecar.Proxy.DestinationServiceID = service.Service, service.ID
	return []api.AgentService{service, sidecar}
}

// addTo adds the Connect services with the given IDs, or sidecar IDs, to the other local instances, if the caller may read them. It removes
// whatever uses an ID of any Connect service. Nomad finds a service's checks by ID, so an impostor could otherwise decide its deployment.
func (n *Nomad) addTo(others []local, c *call, s *Server, ids []string) []local {
	all := n.registrations()
	if len(all) == 0 {
		return others
	}
	others = slices.DeleteFunc(others, func(l local) bool { return n.has(l.service.ID) })
	for i := range others {
		others[i].checks = slices.DeleteFunc(others[i].checks, func(h *api.HealthCheck) bool {
			return n.ownerOfCheck(h.CheckID) != "" || n.has(strings.TrimPrefix(h.CheckID, "service:"))
		})
		maps.DeleteFunc(others[i].names, func(id, _ string) bool { return n.ownerOfCheck(id) != "" })
	}
	added := map[string]bool{}
	for _, id := range slices.Sorted(slices.Values(ids)) {
		key, r, ok := findRegistration(all, id)
		if !ok || added[key] || r.Deregistered || r.Namespace != c.namespace() || !c.who.may(catalog.VerbRead, client.KindInstance, r.Service) {
			continue
		}
		added[key] = true
		for _, l := range n.locals(r) {
			l.service.Datacenter = s.cfg.Datacenter
			for _, h := range l.checks {
				h.Node, h.ServiceID, h.ServiceName, h.ServiceTags = s.host.Node, l.service.ID, l.service.Service, l.service.Tags
			}
			others = append(others, l)
		}
	}
	return others
}

// instance returns the instance of a Connect service, or why there is none.
func (n *Nomad) instance(key, origin string) (source.Service, source.Admission) {
	services := n.host.Services()
	if s, ok := services.Service(key); ok && s.Origin == origin {
		return s, source.Admission{}
	}
	if problem := services.Problem(origin); problem != "" {
		return source.Service{}, source.Admission{Refused: problem}
	}
	return source.Service{}, source.Admission{Waiting: "the agent has not added the instance yet"}
}

// locals returns a Connect service and its sidecar. Each of the job's checks has its own result, unless the instance is refused or
// critical for another reason. What the instance is waiting for doesn't count: the application hasn't started without it, and a
// restart of the agent must not trigger check_restart.
func (n *Nomad) locals(r nomadRegistration) (all []local) {
	instance, missing := n.instance(r.Key, r.Origin)
	problem := cmp.Or(missing.Refused, missing.Waiting)
	var states []check.State
	if problem == "" {
		problem, states = n.host.Admission(instance).Refused, n.host.States(instance)
	}
	names, assigned := map[string]string{}, nomad.CheckNames{}
	for _, own := range r.Checks {
		names[own.ID] = assigned.Next(own.Name, own.Script)
	}
	results := map[string]check.State{}
	for _, state := range states {
		if state.Kind == check.KindListen {
			continue // a service that is only a client needs a port too, and Consul ignores whether it is open
		}
		if slices.ContainsFunc(r.Checks, func(own nomadCheck) bool { return names[own.ID] == state.Name }) {
			results[state.Name] = state
		} else if !state.Health.Usable() && problem == "" {
			problem = fmt.Sprintf("check %q is critical: %s", state.Name, cmp.Or(state.Output, state.Reason))
		}
	}
	report := func(id, name string, result check.State) *api.HealthCheck {
		h := &api.HealthCheck{CheckID: id, Name: name, Type: string(result.Kind), Status: statusOf(result.Health), Output: cmp.Or(result.Output, result.Reason)}
		if problem != "" {
			h.Status, h.Output = api.HealthCritical, "meshd: "+problem
		}
		return h
	}
	served := check.State{Health: catalog.HealthPassing, Output: "the host's proxy serves this instance"}
	for i, echo := range r.Echo {
		l := local{service: &echo, ref: r.Service}
		if i > 0 {
			l.checks = append(l.checks, report("service:"+echo.ID, "Connect Sidecar Listening", served))
		} else {
			l.key, l.origin, l.names = r.Key, r.Origin, names
			for _, own := range r.Checks {
				l.checks = append(l.checks, report(own.ID, own.Name, cmp.Or(results[names[own.ID]], served)))
			}
			if instance.Maintenance != "" {
				l.checks = append(l.checks, new(maintenanceCheck(echo.ID, instance.Maintenance)))
			}
		}
		all = append(all, l)
	}
	return all
}

// awaitProxy tells the consul program, which Nomad runs before it starts a sidecar or gateway task, whether the allocation may start.
// It responds with the job's warnings once the upstreams are listening, with 422 if the service is refused, and otherwise with 503.
func (n *Nomad) awaitProxy(c *call) (any, error) {
	if n == nil {
		return nil, errNoNomad
	}
	ctx, cancel := context.WithTimeout(c.Context(), proxyWait)
	defer cancel()
	backoff := retry.Backoff{Min: 5 * time.Millisecond, Max: 50 * time.Millisecond}
	for {
		warnings, err := n.ready(c, c.PathValue("id"))
		if err == nil {
			return plain(strings.Join(warnings, "\n")), nil
		}
		if failureOf(err).status != http.StatusServiceUnavailable || !backoff.Wait(ctx) {
			return nil, err
		}
	}
}

func (n *Nomad) ready(c *call, id string) (warnings []string, err error) {
	p, placed := n.proxy(id)
	_, r, registered := findRegistration(n.registrations(), id)
	if !placed && !registered {
		return nil, n.notPlaced(id)
	}
	service := cmp.Or(p.Service, r.Service)
	if !c.who.may(catalog.VerbRead, client.KindInstance, service) {
		return nil, denied("the token needs read access to the instances of %s", service)
	}
	if !registered {
		return nil, fail(http.StatusServiceUnavailable, "Nomad has not registered %s with this agent: see the Nomad client's log, "+
			"and check that its Consul token has write access to the service and instance resources of %s", service.Short(), service)
	}
	state := p.Admission
	if state == (source.Admission{}) {
		var instance source.Service
		if instance, state = n.instance(r.Key, r.Origin); state == (source.Admission{}) {
			state = n.host.Admission(instance)
		}
	}
	switch {
	case state.Refused != "":
		return nil, fail(http.StatusUnprocessableEntity, "%s: %s", r.Origin, state.Refused)
	case state.Waiting != "":
		return nil, fail(http.StatusServiceUnavailable, "%s: %s", r.Origin, state.Waiting)
	}
	p, _ = n.proxy(id) // the warnings appear together with the instance
	return p.Warnings, nil
}
