package consulapi

import "slices"

// reindex updates the mirror's secondary indexes when current replaces old. Either can be nil. It requires m.mu.
func (m *mirror) reindex(old, current *instance, index uint64) {
	if old == nil || current == nil || old.name() != current.name() || !slices.Equal(old.ListedTags(), current.ListedTags()) ||
		isDeregistered(old.Meta) != isDeregistered(current.Meta) || old.applicationRef() != current.applicationRef() {
		m.tagsIndex = index
	}

	if old != nil {
		m.unsavedInstances[old.item.Name] = old.Ref()

		m.touchApplication(old, index)

		delete(m.applications, old)
		delete(m.inQuarantine, old)
		delete(m.onNode[old.Node], old)

		if len(m.onNode[old.Node]) == 0 {
			delete(m.onNode, old.Node)
		}
	}

	if current == nil {
		return
	}

	m.unsavedInstances[current.item.Name] = current.Ref()

	if m.onNode[current.Node] == nil {
		m.onNode[current.Node] = map[*instance]struct{}{}
	}

	m.onNode[current.Node][current] = struct{}{}

	if !current.applicationRef().IsZero() {
		m.applications[current] = struct{}{}
		m.touchApplication(current, index)
	}

	if current.status.Quarantined && current.MeshAddress != "" {
		m.inQuarantine[current] = struct{}{}
	}
}
