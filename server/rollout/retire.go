package rollout

import (
	"cmp"
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/bloom"
	"github.com/meshd/meshd/server/state"
)

// metaJobVersion is the metadata key that holds the job version of a Nomad allocation.
const metaJobVersion = "nomad_job_version"

// maxFilterBytes limits the total size of the filters in Progress.Standbys, because a rollout's records must fit in one
// store transaction. In JSON, they are a third larger.
const maxFilterBytes = 136 << 10

// retireLosers keeps traffic away from every version that a finished rollout has decided against.
func (m *Machine) retireLosers(s Observation) {
	m.LosersRetired = true

	// An instance whose host is rebooting will register again, which must not count as a deployment.
	instances := slices.Concat(s.Offline, s.Instances)

	winners := m.From
	if m.State == traffic.Done {
		winners = []traffic.Version{m.To}
	}
	m.reinstate(winners...)

	if m.State == traffic.Returned {
		m.reinstate(m.To)
		m.retire(m.To)
	} else {
		for _, old := range m.oldVersions(instances) {
			m.retireStandby(old, instances)
		}
	}

	// Without named winners, a rollback returns the traffic to all other versions.
	for _, past := range m.Past {
		if len(winners) > 0 && !overlaps(past, winners) {
			m.retireStandby(past, instances)
		}
	}
}

// oldVersions returns the versions that To replaces.
func (m *Machine) oldVersions(instances []Instance) []traffic.Version {
	versions := slices.Clone(m.From)
	if len(m.From) == 0 {
		for _, i := range instances {
			if v := versionOf(i.Meta, m.To); !slices.ContainsFunc(versions, v.Equal) {
				versions = append(versions, v)
			}
		}
	}

	return slices.DeleteFunc(versions, m.To.Equal)
}

func overlaps(v traffic.Version, others []traffic.Version) bool {
	return slices.ContainsFunc(others, func(other traffic.Version) bool { return v.Fits(other) })
}

// retire adds a version to Retired, and forgets the oldest one if the list is full.
func (m *Machine) retire(v traffic.Version) {
	if len(m.Retired) >= maxVersions {
		m.forgetRetired(m.Retired[0].Equal)
	}

	m.Retired = append(slices.Clone(m.Retired), v)
}

// retireStandby retires a former stable version for as long as its current instances keep running. If it has none, any
// later instance is a new deployment.
func (m *Machine) retireStandby(v traffic.Version, all []Instance) {
	known := slices.ContainsFunc(m.Standbys, func(standby state.Standby) bool { return standby.Version.Equal(v) })
	if known || slices.ContainsFunc(m.Retired, v.Equal) {
		return
	}

	instances := m.instancesOf(v, all)
	if len(instances) == 0 {
		return
	}

	var nodes, ids, metas, jobs []string
	for _, i := range instances {
		nodes = append(nodes, i.Node)
		ids = append(ids, i.idKey())
		metas = append(metas, i.metaKey())

		if job := i.Meta[metaJobVersion]; job != "" {
			jobs = append(jobs, job)
		}
	}

	if len(m.Standbys) >= maxVersions {
		m.forgetRetired(m.Standbys[0].Version.Equal)
	}

	m.retire(v)
	m.Standbys = append(slices.Clone(m.Standbys), state.Standby{
		Version: v,
		Nodes:   bloom.New(nodes, maxFilterBytes),
		IDs:     bloom.New(ids, maxFilterBytes),
		Metas:   bloom.New(metas, maxFilterBytes),
		Jobs:    bloom.New(jobs, maxFilterBytes),
	})
	shrinkToFit(m.Standbys)
}

// shrinkToFit halves the largest filter until all of them fit in maxFilterBytes. A smaller filter is more likely to mistake
// a new instance for an old one, which keeps its version retired. It never makes the opposite mistake.
func shrinkToFit(standbys []state.Standby) {
	var filters []*bloom.Filter
	for n := range standbys {
		standby := &standbys[n]
		filters = append(filters, &standby.Nodes, &standby.IDs, &standby.Metas, &standby.Jobs)
	}

	total := 0
	for _, f := range filters {
		total += len(*f)
	}

	for total > maxFilterBytes {
		largest := slices.MaxFunc(filters, func(a, b *bloom.Filter) int { return cmp.Compare(len(*a), len(*b)) })
		*largest = largest.Fold()
		total -= len(*largest)
	}
}

// instancesOf returns the instances of a version. As in routing, an instance that also matches To belongs only to To.
func (m *Machine) instancesOf(v traffic.Version, all []Instance) []Instance {
	return slices.DeleteFunc(slices.Clone(all), func(i Instance) bool {
		return !v.Has(i.Meta) || m.To.Has(i.Meta) && !v.Equal(m.To)
	})
}

// reinstate ends the retirement of every version that may share instances with one of these.
func (m *Machine) reinstate(versions ...traffic.Version) {
	m.forgetRetired(func(v traffic.Version) bool { return overlaps(v, versions) })
}

func (m *Machine) forgetRetired(matches func(traffic.Version) bool) {
	m.Retired = slices.DeleteFunc(slices.Clone(m.Retired), matches)
	m.Standbys = slices.DeleteFunc(slices.Clone(m.Standbys), func(standby state.Standby) bool { return matches(standby.Version) })
}

// tracksInstances reports whether a change to the service's instances can change which versions are retired.
func (m *Machine) tracksInstances() bool {
	return len(m.Standbys) > 0 || m.State.Over() && !m.LosersRetired
}

// trackInstances updates the retired versions from the service's current instances.
func (m *Machine) trackInstances(s Observation) {
	// An older server finished this rollout. If only the loser is healthy, it may have been deployed again on purpose, so
	// it keeps its calls until another version can take them.
	if m.State.Over() && !m.LosersRetired {
		lost := m.To.Has
		if m.State == traffic.Done {
			lost = m.IsOld
		}

		if s.census(func(meta map[string]string) bool { return !lost(meta) }).healthy > 0 {
			m.retireLosers(s)
		}
	}

	for _, standby := range m.Standbys {
		m.trackStandby(standby, s)
	}
}

// trackStandby ends a former stable version's retirement if it has been deployed again.
func (m *Machine) trackStandby(standby state.Standby, s Observation) {
	version := standby.Version
	current := m.instancesOf(version, s.Instances)

	var kept []Instance
	for _, i := range current {
		switch {
		case standby.Nodes.Has(i.Node) && standby.IDs.Has(i.idKey()):
			kept = append(kept, i)
		case standby.Jobs.Has(i.Meta[metaJobVersion]):
			// Nomad keeps the job version when it reschedules an allocation, and changes it for a revert.
		default:
			m.forgetRetired(version.Equal)
			return
		}
	}

	standby = prune(standby, kept, s.Rebooting)
	gone := len(standby.Nodes) == 0

	// A rescheduled allocation may only appear after the last instance is gone, so a job's standby outlasts its instances.
	if gone && len(standby.Jobs) == 0 {
		m.forgetRetired(version.Equal)
		return
	}

	m.Standbys = slices.Clone(m.Standbys)
	for n := range m.Standbys {
		if m.Standbys[n].Version.Equal(version) {
			m.Standbys[n] = standby
		}
	}

	// Reverting a Nomad job updates the surviving allocations in place, but so does any other change to the job. It is a
	// revert only for as long as no other version is deployed. The same goes for a new allocation with a known job version,
	// because a purged job starts counting again.
	updated := len(current) > len(kept) || slices.ContainsFunc(kept, func(i Instance) bool { return !standby.Metas.Has(i.metaKey()) })
	replaced := slices.ContainsFunc(s.Instances, func(i Instance) bool {
		return !i.Draining && !m.IsRetired(i.Meta) && (m.To.Has(i.Meta) || !version.Has(i.Meta))
	})

	switch retired := slices.ContainsFunc(m.Retired, version.Equal); {
	case updated && !replaced, gone && len(current) == 0:
		m.Retired = slices.DeleteFunc(slices.Clone(m.Retired), version.Equal)
	case !retired:
		m.retire(version)
	}
}

// prune removes the instances that are gone from a standby, so that their return counts as a deployment. kept are the ones
// that are still registered. No filter grows.
func prune(standby state.Standby, kept []Instance, rebooting []string) state.Standby {
	var nodes, ids []string
	for _, i := range kept {
		nodes = append(nodes, i.Node)
		ids = append(ids, i.idKey())
	}

	// A filter can't list the instances that a rebooting node will register again, so IDs has to wait for that node.
	awaited := slices.DeleteFunc(slices.Clone(rebooting), func(node string) bool { return !standby.Nodes.Has(node) })
	if len(awaited) == 0 {
		standby.IDs = bloom.New(ids, len(standby.IDs))
	}

	standby.Nodes = bloom.New(append(nodes, awaited...), len(standby.Nodes))

	return standby
}

// idKey returns the instance's key in Standby.IDs.
func (i Instance) idKey() string { return i.Node + "/" + i.ID }

// metaKey returns the instance's key in Standby.Metas.
func (i Instance) metaKey() string {
	encoded, _ := json.Marshal(i.Meta) // strings can always be encoded, and the keys are sorted

	return string(encoded)
}
