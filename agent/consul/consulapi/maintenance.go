package consulapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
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

	id := c.PathValue("id")
	services := s.host.Services()

	if file, ok := findFileService(s, c, id); ok {
		if err := c.who.owns(file.ref); err != nil {
			return nil, err
		}

		if reason == "" {
			err = services.EndMaintenance(file.key)
		} else {
			err = services.StartMaintenance(file.key, fmt.Sprintf("%.1000s", reason))
		}

		return nil, errors.Join(err, awaitMaintenance(c.Context(), services, file.key, reason != ""))
	}

	var key string

	err = s.editOwn(c, id, func(r *registration) { r.Maintenance, key = reason, source.Key(r.Definition) })
	if err != nil || reason != "" {
		return nil, err
	}

	// The registration may have replaced a file's service that was in maintenance.
	return nil, errors.Join(services.EndMaintenance(key), awaitMaintenance(c.Context(), services, key, false))
}

// findFileService returns the instance with a Consul ID, if the caller can read it and a service file defines it.
func findFileService(s *Server, c *call, id string) (local, bool) {
	if _, registered := s.registered()[registrationKey(c.namespace(), id)]; registered {
		return local{}, false
	}

	for _, l := range localsWithID(s, c, id) {
		if service, _ := s.host.Services().Snapshot().Service(l.key); service.Lasting {
			return l, true
		}
	}

	return local{}, false
}

// awaitMaintenance waits until the agent has applied a change, or the instance is gone.
func awaitMaintenance(ctx context.Context, services *source.Set, key string, enabled bool) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	for {
		changed := services.Changed()

		service, exists := services.Snapshot().Service(key)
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
