package plan

// Computed returns how many computations all builds have run.
func (inc *Incremental) Computed() int { return int(inc.shared.computed) }

// Cached returns how many computations, topics, rosters and addresses are being kept.
func (inc *Incremental) Cached() int {
	return len(inc.services) + len(inc.host.graph.nodes) + len(inc.shared.readers) + len(inc.shared.rosters) + len(inc.listeners.users) +
		len(inc.addresses) + len(inc.gateways)
}
