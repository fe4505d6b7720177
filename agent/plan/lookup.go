package plan

import (
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// Found is the result of looking up a service in its topic.
type Found struct {
	Specs     traffic.Specs
	Endpoints []catalog.Endpoint
	// Denied, if not empty, is why the servers withhold the instances.
	Denied string

	roster *roster
}

// Lookup reads the instances in a topic the same way Build does, so that DNS and the proxy agree.
func Lookup(s *view.Snapshot, topic view.Topic) Found {
	return Found{roster: &roster{}}.Updated(s, topic)
}

// Updated is like Lookup, but parses only the instances that have changed since f was looked up.
func (f Found) Updated(s *view.Snapshot, topic view.Topic) Found {
	r := records{view: s, topic: topic}
	found := Found{Specs: readSpecs(&builder{}, r), roster: f.roster.updated(s.Unsorted(topic), "")}
	found.Endpoints = found.roster.resolved(found.Specs)
	if data, ok := r.get("denied"); ok {
		found.Denied = reason(data)
	}
	return found
}
