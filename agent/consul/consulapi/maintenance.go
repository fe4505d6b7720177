package consulapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// The names and the type of the checks that represent maintenance mode in Consul.
const (
	maintenanceTitle     = "Service Maintenance Mode"
	nodeMaintenanceTitle = "Node Maintenance Mode"
	maintenanceType      = "maintenance"
)

// maintenanceReason parses a maintenance request. The reason is empty if it disables maintenance mode.
func maintenanceReason(c *call) (string, error) {
	enable, err := c.flag("enable")
	if err != nil || c.query.Get("enable") == "" {
		return "", fail(http.StatusBadRequest, "expected ?enable=true or ?enable=false")
	}

	if !enable {
		return "", nil
	}

	return cmp.Or(c.query.Get("reason"), "no reason provided"), nil
}

func (s *Server) maintenance(c *call) (any, error) {
	reason, err := maintenanceReason(c)
	if err != nil {
		return nil, err
	}

	id := maintainedID(s, c, c.PathValue("id"))
	services := s.host.Services()

	if l, ok := findUnregistered(s, c, id); ok {
		return nil, maintainUnregistered(c, services, l, fmt.Sprintf("%.1000s", reason))
	}

	var key string

	err = s.editOwn(c, id, func(r *registration) { r.Maintenance, key = reason, source.Key(r.Definition) })
	if err != nil || reason != "" {
		return nil, err
	}

	// The registration may have replaced a file's service that was in maintenance.
	return nil, errors.Join(services.EndMaintenance(key), awaitMaintenance(c.Context(), services, key, false))
}

// maintainedID returns the ID of the service that a sidecar belongs to, because the mesh has one instance for both. It
// returns any other ID unchanged.
func maintainedID(s *Server, c *call, id string) string {
	parent, hasSuffix := strings.CutSuffix(id, nomad.SidecarSuffix)
	isInstance := func(l local) bool { return l.key != "" }

	if !hasSuffix || slices.ContainsFunc(localsWithID(s, c, id), isInstance) {
		return id
	}

	if r := s.registered()[registrationKey(c.namespace(), parent)]; r != nil && r.Sidecar || s.host.Nomad.has(id) {
		return parent
	}

	return id
}

// findUnregistered returns the instance with a Consul ID, if the caller can read it and no registration defines it.
func findUnregistered(s *Server, c *call, id string) (local, bool) {
	found := localsWithID(s, c, id)
	if len(found) == 0 || s.registered()[registrationKey(c.namespace(), id)] != nil {
		return local{}, false
	}

	return found[0], true
}

// maintainUnregistered starts the maintenance of an instance from a file, a container, a job or a bridge. An empty reason ends it.
func maintainUnregistered(c *call, services *source.Set, l local, reason string) error {
	service, exists := services.Snapshot().WithExcluded().Service(l.key)
	if err := c.who.ownsFor(l.ref, cmp.Or(service.Tenancy.Namespace, l.ref.Namespace)); err != nil {
		return err
	}

	var err error

	switch {
	case !exists || service.Origin != l.origin:
		return fail(http.StatusServiceUnavailable, "%q has no instance in the mesh yet, so it has no maintenance mode: try again once it has one", l.service.ID)
	case service.Registration != nil: // it is being removed
		return unknownService(l.service.ID)
	case !service.Lasting:
		err = services.SetWorkloadMaintenance(l.key, reason)
	case reason == "":
		err = services.EndMaintenance(l.key)
	default:
		err = services.StartMaintenance(l.key, reason)
	}

	return errors.Join(err, awaitMaintenance(c.Context(), services, l.key, reason != ""))
}

// maintenanceCheck returns the check that represents a service's maintenance mode.
func maintenanceCheck(serviceID, reason string) api.HealthCheck {
	return api.HealthCheck{
		CheckID: api.ServiceMaintPrefix + serviceID, Name: maintenanceTitle, Type: maintenanceType, Status: api.HealthCritical, Notes: reason,
	}
}

// awaitMaintenance waits until the agent has applied a change, or the instance is gone.
func awaitMaintenance(ctx context.Context, services *source.Set, key string, enabled bool) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	for {
		changed := services.Changed()

		service, exists := services.Snapshot().WithExcluded().Service(key)
		if !exists || (service.Maintenance != "" && !service.OnlyNodeMaintenance) == enabled {
			return nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return fail(http.StatusInternalServerError, "the agent is too busy to apply the change: try again")
		}
	}
}

// maintenance enables or disables the node's maintenance mode. As in Consul, that is a node check
// that never passes. It is stored like a broken check.
func (n *NodeChecks) maintenance(c *call) (any, error) {
	reason, err := maintenanceReason(c)
	if err != nil {
		return nil, err
	}

	if reason == "" {
		if err := n.replace(c, api.NodeMaint); err != nil {
			return nil, err
		}

		return nil, n.host.Services().EndNodeMaintenance()
	}

	return nil, n.replace(c, api.NodeMaint, consul.Check{
		ID: api.NodeMaint, Name: nodeMaintenanceTitle, Notes: reason, Type: maintenanceType, Broken: reason,
		Check: catalog.Check{Name: consul.CheckName(api.NodeMaint), TTL: catalog.Duration(consul.ReportedTTL)},
	})
}
