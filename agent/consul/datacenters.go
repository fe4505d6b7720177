package consul

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

const (
	// maxRemoteCallers limits the identities that the bridge holds for callers from other datacenters.
	maxRemoteCallers = 500
	// remoteLinger is how long the bridge keeps such an identity after the caller's last connection.
	remoteLinger = time.Hour
)

// sidecarSuffix follows a service's name in the name of its sidecars.
const sidecarSuffix = "-sidecar-proxy"

// admitRemote requests the mesh identity of an authorized caller from another datacenter, or extends it.
func (i *Importer) admitRemote(name string) error {
	i.mu.Lock()
	defer i.mu.Unlock()

	label := consul.Label(name)
	earlier, known := i.remoteCallers[label]
	if known && earlier.name != name {
		return fmt.Errorf("the mesh name %s belongs to the Consul service %q, not %q", label, earlier.name, name)
	}

	// A service that has moved is in Consul's catalog only under its sidecars' name.
	for _, sidecar := range i.listed[consul.Label(name+sidecarSuffix)] {
		if sidecar != name+sidecarSuffix {
			return fmt.Errorf("the mesh name %s belongs to the service behind %q, not %q", label, sidecar, name)
		}
	}

	if !known && len(i.remoteCallers) >= maxRemoteCallers {
		return errTooManyCallers
	}

	i.remoteCallers[label] = caller{name, time.Now()}
	if !known {
		i.answered.Announce()
	}

	return nil
}

var errTooManyCallers = errors.New("the bridge has reached its limit of callers from other datacenters, and rejects new ones")

// checkCaller returns an error unless a mesh identity stands for the Consul service of the same name.
func (r *Relay) checkCaller(id spiffe.ID) error {
	if id == r.host.Identity(catalog.Name{Namespace: id.Namespace, Name: id.Name}) {
		return nil
	}

	domains := slices.Collect(maps.Values(r.host.Datacenters()))
	if id.Kind == spiffe.KindService && slices.Contains(domains, id.TrustDomain) {
		return nil
	}

	return fmt.Errorf("%s has no identity in Consul: it is not a service of this mesh or of a peer that is a datacenter", id)
}

// checkSite returns an error if the bridged datacenter is a peer's. Calls would arrive in the wrong site.
func (r *Relay) checkSite(datacenter string) error {
	if _, ok := r.host.Datacenters()[consul.Label(datacenter)]; ok {
		return fmt.Errorf("the bridge is connected to datacenter %s, which is a peer of this mesh", datacenter)
	}

	return nil
}

// checkOffer returns an error if offering mesh instances to an agent in this datacenter would attract another site's calls.
func (r *Relay) checkOffer(datacenter string) error {
	if r.cfg.Datacenter != "" && !strings.EqualFold(r.cfg.Datacenter, datacenter) {
		return fmt.Errorf("the bridge imports datacenter %s, but its Consul agent is in %s", r.cfg.Datacenter, datacenter)
	}

	return r.checkSite(datacenter)
}

// mayRegister is checkOffer for a registration. It learns the agent's datacenter from a service's certificate, which needs no
// further permission. Until then it allows registrations, and connections are still checked.
func (r *Relay) mayRegister(ctx context.Context, service string) error {
	if r.cfg.Datacenter == "" && len(r.host.Datacenters()) == 0 {
		return nil
	}

	if r.datacenter == "" && time.Since(r.datacenterTried) > recheck {
		c, _ := r.credentials.get(ctx, service, r.readCredentials) // a later pass retries
		r.datacenter, r.datacenterTried = c.datacenter, time.Now()
	}

	if r.datacenter == "" {
		return nil
	}

	return r.checkOffer(r.datacenter)
}

// hasMeshGateway reports whether Consul runs a mesh gateway in this datacenter.
func (i *Importer) hasMeshGateway() bool {
	i.mu.Lock()
	defer i.mu.Unlock()

	isGateway := func(e *api.ServiceEntry) bool { return foreign(e) && e.Service.Kind == api.ServiceKindMeshGateway }
	for _, f := range i.services {
		if slices.ContainsFunc(f.entries, isGateway) {
			return true
		}
	}

	return false
}

// placeholder returns an entry that keeps a service's name in Consul's catalog, because Consul's mesh gateways route only to
// those names. It is always critical, so that DNS doesn't return it.
func placeholder(id, name string) *api.AgentServiceRegistration {
	return &api.AgentServiceRegistration{
		ID: id, Name: name, Meta: map[string]string{consul.MetaSource: consul.Source},
		Weights: &api.AgentWeights{Passing: 1, Warning: 1},
		Check: &api.AgentServiceCheck{
			Name: "Placeholder for mesh gateways (always critical)", TTL: "8760h", Status: api.HealthCritical,
		},
	}
}
