package plan

import (
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// itemConnections is the key of a service policy's multiplex and aperture settings.
const itemConnections = "connections"

// readConnections adds the settings in itemConnections to a policy.
func readConnections(b *builder, r records, policy *traffic.ServicePolicy) {
	settings := overlay[traffic.ServicePolicy](b, r, itemConnections)
	if settings != nil {
		policy.Multiplex = settings.Multiplex
		policy.Aperture = settings.Aperture
	}
}

// multiplexSetting returns the multiplex setting of a local service's policy, or nil.
func multiplexSetting(b *builder, service catalog.Name) *bool {
	return b.specs(records{view: b.view, topic: view.Traffic(service)}).Policy.Multiplex
}

// enabled reports whether a setting is explicitly turned on.
func enabled(setting *bool) bool {
	return setting != nil && *setting
}

// disabled reports whether a setting is explicitly turned off.
func disabled(setting *bool) bool {
	return setting != nil && !*setting
}
