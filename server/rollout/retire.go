package rollout

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"

	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/state"
)

// metaJobVersion is the metadata key that holds the job version of a Nomad allocation.
const metaJobVersion = "nomad_job_version"

// maxStandbyBytes limits the JSON of Progress.Standbys, because a rollout can't finish unless its records fit in one
// store transaction.
const maxStandbyBytes = 192 << 10

// retireLosers keeps traffic away from every version that a finished rollout has decided against.
func (m *Machine) retireLosers(s Observation) {
	m.LosersRetired = true

	winners := m.From
	if m.State == traffic.Done {
		winners = []traffic.Version{m.To}
	}
	m.reinstate(winners...)

	if m.State == traffic.Returned {
		m.reinstate(m.To)
		m.retire(m.To)
	} else {
		for _, old := range m.oldVersions(s) {
			m.retireStandby(old, s)
		}
	}

	// Without named winners, a rollback returns the traffic to all other versions.
	for _, past := range m.Past {
		if len(winners) > 0 && !overlaps(past, winners) {
			m.retireStandby(past, s)
		}
	}
}

// oldVersions returns the versions that To replaces.
func (m *Machine) oldVersions(s Observation) []traffic.Version {
	versions := slices.Clone(m.From)
	if len(m.From) == 0 {
		for _, i := range s.Instances {
			versions = append(versions, versionOf(i.Meta, m.To))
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
// later instance is a new deployment. If it has too many to record, it isn't retired, because a new deployment of it
// couldn't be recognized.
func (m *Machine) retireStandby(v traffic.Version, s Observation) {
	known := slices.ContainsFunc(m.Standbys, func(standby state.Standby) bool { return standby.Version.Equal(v) })
	if known || slices.ContainsFunc(m.Retired, v.Equal) {
		return
	}

	standby := state.Standby{Version: v}
	for _, i := range m.instancesOf(v, s) {
		standby.Instances = append(standby.Instances, state.StandbyInstance{Node: i.Node, ID: i.ID, Meta: digest(i.Meta)})

		if job := i.Meta[metaJobVersion]; job != "" && !slices.Contains(standby.JobVersions, job) {
			standby.JobVersions = append(standby.JobVersions, job)
		}
	}

	encoded, _ := json.Marshal(append(slices.Clip(m.Standbys), standby)) // strings can always be encoded

	if len(standby.Instances) > 0 && len(encoded) <= maxStandbyBytes {
		if len(m.Standbys) >= maxVersions {
			m.forgetRetired(m.Standbys[0].Version.Equal)
		}

		m.retire(v)
		m.Standbys = append(slices.Clone(m.Standbys), standby)
	}
}

// instancesOf returns the instances of a version. As in routing, an instance that also matches To belongs only to To.
func (m *Machine) instancesOf(v traffic.Version, s Observation) []Instance {
	return slices.DeleteFunc(slices.Clone(s.Instances), func(i Instance) bool {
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

	type instanceID struct{ node, id string }
	current := map[instanceID]Instance{}
	for _, i := range m.instancesOf(version, s) {
		current[instanceID{i.Node, i.ID}] = i
	}

	var kept []state.StandbyInstance
	updated := false

	for _, was := range standby.Instances {
		id := instanceID{was.Node, was.ID}
		i, registered := current[id]
		delete(current, id)

		updated = updated || registered && digest(i.Meta) != was.Meta
		if registered || s.Rebooting != nil && s.Rebooting(was.Node) {
			kept = append(kept, was)
		}
	}

	// Nomad keeps the job version when it reschedules an allocation, and changes it for a revert. The replacement may only
	// appear after the last instance is gone, so the record of a job's standby outlasts its instances.
	deployed := len(kept) == 0 && len(standby.JobVersions) == 0
	for _, i := range current {
		deployed = deployed || !slices.Contains(standby.JobVersions, i.Meta[metaJobVersion])
	}

	if deployed {
		m.forgetRetired(version.Equal)
		return
	}

	m.Standbys = slices.Clone(m.Standbys)
	for n := range m.Standbys {
		if m.Standbys[n].Version.Equal(version) {
			m.Standbys[n].Instances = kept
		}
	}

	// Reverting a Nomad job updates the surviving allocations in place, but so does any other change to the job. It is a
	// revert only for as long as no other version is deployed. The same goes for a new allocation with a known job version,
	// because a purged job starts counting again.
	updated = updated || len(current) > 0
	replaced := slices.ContainsFunc(s.Instances, func(i Instance) bool {
		return !i.Draining && !m.IsRetired(i.Meta) && (m.To.Has(i.Meta) || !version.Has(i.Meta))
	})

	switch retired := slices.ContainsFunc(m.Retired, version.Equal); {
	case updated && !replaced, len(kept)+len(current) == 0:
		m.Retired = slices.DeleteFunc(slices.Clone(m.Retired), version.Equal)
	case !retired:
		m.retire(version)
	}
}

func digest(meta map[string]string) string {
	encoded, _ := json.Marshal(meta) // strings can always be encoded, and the keys are sorted
	sum := sha256.Sum256(encoded)

	return hex.EncodeToString(sum[:8])
}
