package dataplane

import "maps"

// followRenewals keeps the relay's links in use when a plan replaces their endpoints only because of a new certificate or new roots.
// A new link would change the sender's address that the application sees. r.mu must be held.
func (r *relay) followRenewals(s *snapshot) {
	if r.followed == s.replaced {
		return
	}
	r.followed = s.replaced
	moved := map[uplinkKey]*uplink{}
	for key, l := range r.links {
		next := key
		next.endpoint = s.renewedEndpoint(key.endpoint)
		if next.endpoint != nil && r.links[next] == nil && moved[next] == nil && l.conn.auth().Renewable() {
			delete(r.links, key)
			l.key, moved[next] = next, l
		}
	}
	maps.Copy(r.links, moved)
}

// renewedEndpoint returns the endpoint in s that differs from e at most in its credentials, or nil.
func (s *snapshot) renewedEndpoint(e *endpoint) *endpoint {
	key := e.key
	if key.serial, key.roots = s.serial(key.source), s.remainingRoots.Hash(key.service.TrustDomain); key.serial == "" {
		return nil
	}
	return s.findEndpoint(key)
}
