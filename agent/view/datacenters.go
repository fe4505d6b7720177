package view

import "encoding/json"

// PeerDatacenters returns the names of the peer meshes, and whether each one is a Consul datacenter.
func (s *Snapshot) PeerDatacenters() map[string]bool {
	all := map[string]bool{}

	for name, item := range s.Items(Peers()) {
		var route struct { // part of a peers.Route
			Datacenter bool `json:"datacenter"`
		}

		all[name] = json.Unmarshal(item, &route) == nil && route.Datacenter
	}

	return all
}
