package source

import (
	"cmp"
	"errors"
	"log/slog"
	"maps"

	"github.com/meshd/meshd/internal/platform/consul"
)

const maintenanceFile = "maintenance.json"

// A maintenance is the maintenance mode of a service that has had a file.
type maintenance struct {
	// Reason is empty once the maintenance has ended.
	Reason string `json:"reason,omitempty"`
	// Imported is set if the file started it.
	Imported bool `json:"imported,omitzero"`
	// NodeReason is set while the maintenance that the whole node had in Consul lasts.
	NodeReason string `json:"node_reason,omitempty"`
}

// maintenanceSet records maintenance modes by Key. A file can start a maintenance only if its service has no record, so
// another copy of the file neither ends nor restarts it. The maintenance also applies to a registration that replaces
// the file, as it would in Consul.
type maintenanceSet struct {
	files     record[map[string]maintenance]
	workloads record[map[string]workloadMaintenance]

	log *slog.Logger
}

func newMaintenanceSet(cfg Config) *maintenanceSet {
	return &maintenanceSet{
		files:     record[map[string]maintenance]{dir: cfg.Dir, file: maintenanceFile},
		workloads: record[map[string]workloadMaintenance]{dir: cfg.Dir, file: workloadMaintenanceFile},
		log:       cfg.Log,
	}
}

func (m *maintenanceSet) load() error { return errors.Join(m.files.load(), m.workloads.load()) }

func (m *maintenanceSet) save() error { return errors.Join(m.files.save(), m.workloads.save()) }

func (m *maintenanceSet) get(key string) (current maintenance, known bool) {
	m.files.view(func(all map[string]maintenance) { current, known = all[key] })

	return current, known
}

// change replaces a service's record with the result of next. It creates no record for the zero value.
func (m *maintenanceSet) change(key string, next func(current maintenance, known bool) maintenance) {
	m.files.update(func(all *map[string]maintenance) bool {
		current, known := (*all)[key]

		updated := next(current, known)
		if updated == current {
			return false
		}

		if *all == nil {
			*all = map[string]maintenance{}
		}

		(*all)[key] = updated

		reason := cmp.Or(updated.Reason, updated.NodeReason)
		m.log.Info("maintenance mode changed", slog.String("instance", key),
			slog.Bool("enabled", reason != ""), slog.String("reason", reason))

		return true
	})
}

// setsMaintenance reports whether a service comes from a file whose metadata starts or ends a maintenance.
func setsMaintenance(s *Service) bool {
	return s.Lasting && (s.Definition.Meta[consul.MetaMaintenance] != "" || s.Definition.Meta[consul.MetaNodeMaintenance] != "")
}

// readFile records the maintenance that a file's metadata starts or ends, and removes those keys, which go out of date.
func (m *maintenanceSet) readFile(file *candidate) {
	if !file.version.setsMaintenance {
		return
	}

	d := &file.edit().Definition
	reason, nodeReason := d.Meta[consul.MetaMaintenance], d.Meta[consul.MetaNodeMaintenance]

	m.change(file.version.key, func(current maintenance, known bool) maintenance {
		switch {
		case reason == consul.MaintenanceEnded && (current.Imported || !known):
			return maintenance{Imported: true}
		case reason == consul.MaintenanceEnded:
			return maintenance{Reason: current.Reason}
		case known:
			return current
		default:
			return maintenance{Reason: reason, Imported: true, NodeReason: nodeReason}
		}
	})

	d.Meta = maps.Clone(d.Meta)
	delete(d.Meta, consul.MetaMaintenance)
	delete(d.Meta, consul.MetaNodeMaintenance)
}

// apply drains a service if it is in maintenance. A file's maintenance also applies to the registration that replaced it.
func (m *maintenanceSet) apply(c *candidate) {
	if !c.Lasting && c.Registration == nil {
		m.applyToWorkload(c)
		return
	}

	current, _ := m.get(c.version.key)
	if reason := cmp.Or(current.Reason, current.NodeReason); reason != "" {
		s := c.edit()
		s.Drain, s.Maintenance = true, reason
		s.OnlyNodeMaintenance = current.Reason == ""
	}
}

// StartMaintenance drains the service of a file until EndMaintenance is called. reason must not be empty. As with
// Retire, the change takes effect shortly afterward, even if it returns an error.
func (s *Set) StartMaintenance(key, reason string) error {
	return s.changeMaintenance(key, func(current maintenance) maintenance {
		return maintenance{Reason: reason, Imported: current.Imported && current.Reason != ""}
	})
}

// EndMaintenance ends the maintenance that StartMaintenance or a file started, if any, but not the node's.
func (s *Set) EndMaintenance(key string) error {
	return s.changeMaintenance(key, func(maintenance) maintenance { return maintenance{} })
}

// ResetMaintenance is like EndMaintenance, but leaves a maintenance that a file started. Call it for a deregistration.
func (s *Set) ResetMaintenance(key string) error {
	return s.changeMaintenance(key, func(current maintenance) maintenance {
		if current.Imported {
			return current
		}

		return maintenance{}
	})
}

// EndNodeMaintenance ends the maintenance of the services that were imported from a node in maintenance.
func (s *Set) EndNodeMaintenance() error {
	var keys []string

	s.maintenance.files.view(func(all map[string]maintenance) {
		for key, current := range all {
			if current.NodeReason != "" {
				keys = append(keys, key)
			}
		}
	})

	for _, key := range keys {
		s.maintenance.change(key, func(current maintenance, _ bool) maintenance {
			current.NodeReason = ""
			return current
		})
	}

	defer s.Refresh()

	return s.maintenance.save()
}

func (s *Set) changeMaintenance(key string, next func(maintenance) maintenance) error {
	defer s.Refresh()

	s.maintenance.change(key, func(current maintenance, _ bool) maintenance {
		updated := next(current)
		updated.NodeReason = current.NodeReason

		return updated
	})

	return s.maintenance.save()
}
