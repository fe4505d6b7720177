package source

import (
	"log/slog"
	"time"
)

const (
	workloadMaintenanceFile = "maintenance-workloads.json"
	// maintenanceGrace is how long a maintenance outlives its instance. It covers a restart or a reboot, but an
	// instance that is gone for good must not leave a record behind.
	maintenanceGrace = time.Hour
)

// A workloadMaintenance is the maintenance mode of an instance that has neither a file nor a registration.
type workloadMaintenance struct {
	Reason string `json:"reason"`
	// Gone is when the instance disappeared, or zero while it exists.
	Gone time.Time `json:"gone,omitzero"`
}

func (m workloadMaintenance) expired() bool {
	return !m.Gone.IsZero() && time.Since(m.Gone) >= maintenanceGrace
}

// applyToWorkload drains an instance if it is in maintenance.
func (m *maintenanceSet) applyToWorkload(c *candidate) {
	m.workloads.view(func(all map[string]workloadMaintenance) {
		if current, ok := all[c.version.key]; ok && !current.expired() {
			s := c.edit()
			s.Drain, s.Maintenance = true, current.Reason
		}
	})
}

// trackWorkloads records which of the instances in maintenance exist, and forgets the expired ones.
func (m *maintenanceSet) trackWorkloads(next *Snapshot) {
	m.workloads.update(func(all *map[string]workloadMaintenance) (changed bool) {
		for key, current := range *all {
			_, exists := next.WithExcluded().Service(key)

			switch {
			case current.expired():
				delete(*all, key)
			case exists == current.Gone.IsZero():
				continue
			case exists:
				(*all)[key] = workloadMaintenance{Reason: current.Reason}
			default:
				(*all)[key] = workloadMaintenance{Reason: current.Reason, Gone: time.Now()}
			}

			changed = true
		}

		return changed
	})
}

// SetWorkloadMaintenance drains an instance that has neither a file nor a registration, such as a container's. An empty
// reason ends that. As with Retire, the change takes effect shortly afterward, even if it returns an error.
func (s *Set) SetWorkloadMaintenance(key, reason string) error {
	defer s.Refresh()

	s.maintenance.workloads.update(func(all *map[string]workloadMaintenance) bool {
		if *all == nil {
			*all = map[string]workloadMaintenance{}
		}

		if reason == "" {
			delete(*all, key)
		} else {
			(*all)[key] = workloadMaintenance{Reason: reason}
		}

		return true
	})

	s.cfg.Log.Info("maintenance mode changed", slog.String("instance", key), slog.Bool("enabled", reason != ""), slog.String("reason", reason))

	return s.maintenance.workloads.save()
}
