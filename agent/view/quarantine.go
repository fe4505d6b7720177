package view

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/meshpb"
)

// Quarantined returns the mesh addresses of the quarantined nodes whose instances are in the snapshot, by node. clean is an earlier
// snapshot that had none, such as an empty one. The topics that are unchanged since then aren't searched.
func (s *Snapshot) Quarantined(clean *Snapshot) map[string]string {
	addresses := map[string]string{}
	for topic := range s.TouchedTopics(clean) {
		c := s.topics.get(topic)
		var quarantined map[string]bool
		for key, data := range c.items {
			if !strings.Contains(key, "lease/") || !bytes.Contains(data, []byte(`"quarantined"`)) {
				continue // the common case, which needs no decoding
			}
			var lease catalog.Lease
			if json.Unmarshal(data, &lease) == nil && !lease.Quarantined.IsZero() {
				if quarantined == nil {
					quarantined = map[string]bool{}
				}
				quarantined[key[strings.LastIndexByte(key, '/')+1:]] = true
			}
		}
		if quarantined == nil {
			continue
		}
		for key, data := range c.items {
			var i catalog.Instance
			if strings.Contains(key, "instance/") && json.Unmarshal(data, &i) == nil && quarantined[i.Node] && i.MeshAddress != "" {
				addresses[i.Node] = i.MeshAddress
			}
		}
	}
	return addresses
}

// ReportProbes tells the servers which quarantined nodes this host can connect to. The latest report is resent on every new stream.
func (v *View) ReportProbes(reachable map[string]bool) {
	v.mu.Lock()
	defer v.mu.Unlock()

	v.reachable = maps.Clone(reachable)
	v.mergeProbes()
}

// ReportReturned is like ReportProbes, for the nodes that this host uses only because they passed a readiness probe.
func (v *View) ReportReturned(nodes []string) {
	v.mu.Lock()
	defer v.mu.Unlock()

	v.returned = nodes
	v.mergeProbes()
}

// mergeProbes queues the report if it has changed. v.mu must be held.
func (v *View) mergeProbes() {
	reachable := map[string]bool{}
	for _, node := range v.returned {
		reachable[node] = true
	}

	maps.Copy(reachable, v.reachable)

	report := &meshpb.Probes{}
	for node, ok := range reachable {
		if ok {
			report.Reachable = append(report.Reachable, node)
		} else {
			report.Unreachable = append(report.Unreachable, node)
		}
	}
	slices.Sort(report.GetReachable())
	slices.Sort(report.GetUnreachable())
	if !slices.Equal(report.GetReachable(), v.probes.GetReachable()) || !slices.Equal(report.GetUnreachable(), v.probes.GetUnreachable()) {
		v.probes = report
		v.outgoing.Announce()
	}
}
