package consulapi

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/server/client"
)

const (
	// identifyTimeout is how long a plain registration waits for the agent to learn of its allocation. identifyJobs handles the rest.
	identifyTimeout = time.Second
	// uuidLength is the length of an allocation's ID.
	uuidLength = 36
)

// allocationInID returns the allocation that a service ID names, or "" if the ID isn't one of Nomad's.
func allocationInID(id string) string {
	rest, ok := strings.CutPrefix(id, nomad.ServicePrefix)
	if !ok {
		return ""
	}

	return rest[:min(len(rest), uuidLength)]
}

// namespaceOf returns the Nomad namespace of an allocation on this client, or "".
func (n *Nomad) namespaceOf(allocation string) string {
	if n == nil {
		return ""
	}

	return n.host.Allocations().NamespaceOf(allocation)
}

// awaitNamespace is like namespaceOf, but waits briefly for a new allocation, and then returns catalog.UnknownNamespace.
func (n *Nomad) awaitNamespace(ctx context.Context, allocation string) string {
	ctx, cancel := context.WithTimeout(ctx, identifyTimeout)
	defer cancel()

	allocations := n.host.Allocations()

	for {
		changed := allocations.ProxiesChanged()

		namespace := allocations.NamespaceOf(allocation)
		if namespace != "" || allocations.State().Error != "" {
			return cmp.Or(namespace, catalog.UnknownNamespace)
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return catalog.UnknownNamespace
		}
	}
}

// tenancy returns the tenancy of the job that the caller's token belongs to. It is zero for other tokens.
func (c *caller) tenancy() catalog.Tenancy {
	workload := c.workload()
	if workload == nil {
		return catalog.Tenancy{}
	}

	return c.host.NomadConfig.Tenancy(cmp.Or(workload.NomadNamespace, c.host.Nomad.namespaceOf(workload.Allocation)))
}

// owns returns an error unless the caller can change the instances that the service's own namespace runs.
func (c *caller) owns(service catalog.Name) error { return c.ownsFor(service, service.Namespace) }

// ownsFor is like owns, for the instances that run on behalf of the given mesh namespace.
func (c *caller) ownsFor(service catalog.Name, namespace string) error {
	if err := c.mayWrite(service); err != nil {
		return err
	}

	job := c.tenancy()
	if job.Namespace != "" && job.Namespace != namespace {
		return denied("the token belongs to a job in Nomad namespace %s, but this instance of %s doesn't", job.NomadNamespace, service)
	}

	return nil
}

// manages returns an error unless the caller can change or remove a registration.
func (c *caller) manages(r *registration) error {
	service := r.Definition.Ref()

	workload := c.workload()
	if workload != nil && workload.Allocation == allocationInID(r.ID) {
		return c.mayWrite(service)
	}

	return c.ownsFor(service, cmp.Or(r.Tenancy.Namespace, service.Namespace))
}

// identify sets the tenancy of a new registration. A job controls everything in its registration except the allocation in the ID, and
// can choose that too if it uses its token itself, so the token takes precedence.
func identify(s *Server, c *call, r *registration) {
	namespace, allocation := c.who.tenancy().NomadNamespace, allocationInID(r.ID)

	if namespace == "" && allocation != "" {
		old := s.registered().get(r.key())

		namespace = cmp.Or(s.host.Nomad.namespaceOf(allocation), old.Tenancy.NomadNamespace)
		if namespace == "" && old.ID == "" && s.host.Nomad != nil {
			namespace = s.host.Nomad.awaitNamespace(c.Context(), allocation)
		}
	}

	r.Tenancy = s.host.NomadConfig.Tenancy(namespace)

	// Nomad registers no upstreams for a plain service. These would call as the service before the servers have checked its owner.
	if r.Tenancy.Foreign(r.Definition.Ref()) && len(r.Definition.Upstreams) > 0 {
		r.Definition.Upstreams = nil
		r.Unserved = append(r.Unserved, "its upstreams are not open, because its job is in another namespace: give the job a connect block")
	}
}

// identifyJobs sets the tenancy of the registrations that arrived before their allocations or were saved by an older agent, until ctx
// is done.
func identifyJobs(ctx context.Context, s *Server) {
	if s.host.Nomad == nil {
		return
	}

	_ = changes.Follow(func(ctx context.Context) {
		s.writing.Lock()
		defer s.writing.Unlock()

		all, changed := s.registered().clone(), false

		for key, stored := range all {
			if known := stored.Tenancy.NomadNamespace; known != "" && known != catalog.UnknownNamespace {
				continue
			}

			if namespace := s.host.Nomad.namespaceOf(allocationInID(stored.ID)); namespace != "" {
				r := stored.registration
				r.Tenancy = s.host.NomadConfig.Tenancy(namespace)

				all.put(key, r)
				changed = true
			}
		}

		if !changed {
			return
		}

		if err := s.store(all); err != nil {
			s.host.Log.ErrorContext(ctx, "cannot save the Nomad namespaces of the Consul registrations", slog.Any("error", err))
			s.set(all) // the next process finds them again
		}
	}, s.host.Nomad.host.Allocations().ProxiesChanged, s.Changed)(ctx)
}

// checkKeyOwner returns an error if the caller's access to a service's key rests only on a job that doesn't own the service.
func checkKeyOwner(s *Server, c *call, service catalog.Name) error {
	job := c.who.tenancy()
	needsProof := job.Foreign(service)

	for _, one := range s.host.Services().Snapshot().Services {
		switch {
		case one.Definition.Ref() != service:
		case !one.Foreign():
			open := one.Workload == nil && one.Network.Name() == ""
			if job.Namespace == service.Namespace || job.Namespace == "" && open {
				return nil
			}
		case (job.Namespace == "" || job.Namespace == one.Tenancy.Namespace) && admitted(s, c, one):
			return nil
		default:
			needsProof = true
		}
	}

	if needsProof {
		return denied("the servers have not accepted this job as an instance of %s, which may belong to another namespace", service)
	}

	return nil
}

// admitted asks the servers whether an instance is in the mesh. The agent's own view lags behind a new registration.
func admitted(s *Server, c *call, one source.Service) bool {
	servers, err := c.who.client()
	if err != nil {
		return false
	}

	d := one.Definition
	ref := client.Ref{Kind: client.KindInstance, Parts: []string{d.Ref().Namespace, d.Name, s.host.Node, d.InstanceID()}}

	item, err := servers.Get(c.Context(), ref)
	if err != nil {
		return false
	}

	var stored catalog.Instance

	return json.Unmarshal(item.Spec, &stored) == nil && stored.Tenancy == one.Tenancy
}
