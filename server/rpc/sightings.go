package rpc

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
)

// sightingLifetime exceeds the time for which an agent uses the results of its readiness probes after it has reconnected.
const sightingLifetime = 45 * time.Second

// sightings tracks the offline instances that callers report using. Their hosts have booted but not reconnected, so they enforce
// outdated intentions. The zero value is ready to use, and safe for concurrent use.
type sightings struct {
	mu       sync.Mutex
	byCaller map[string]sighting
	resumed  time.Time // when this server last regained a quorum
}

// sighting is one caller's latest report. It outlives the stream, because the caller keeps using the instances while it reconnects.
type sighting struct {
	instances map[catalog.InstanceKey]bool
	reported  time.Time
}

// record replaces a caller's report. Only services that the caller may call count, so it can't delay other teams' changes. An instance
// that already counts keeps counting after a deny, until the caller has stopped using it.
func (s *sightings) record(snapshot *state.Snapshot, caller string, nodes []string) {
	s.mu.Lock()
	before := s.byCaller[caller]
	s.mu.Unlock()

	instances := map[catalog.InstanceKey]bool{}
	allowed := map[catalog.Name]bool{}

	for _, node := range slices.Compact(slices.Sorted(slices.Values(nodes))) {
		for _, key := range state.OfflineOn(snapshot, node) {
			if _, ok := allowed[key.Service]; !ok {
				allowed[key.Service] = holdsAllowedIdentity(snapshot, caller, key.Service)
			}

			if allowed[key.Service] || before.instances[key] {
				instances[key] = true
			}
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if len(instances) == 0 {
		delete(s.byCaller, caller)
		return
	}

	if s.byCaller == nil {
		s.byCaller = map[string]sighting{}
	}

	s.byCaller[caller] = sighting{instances: instances, reported: time.Now()}
}

// holdsAllowedIdentity reports whether a node may call a service. It checks certificates, because a host that has just reconnected may
// not have registered its instances yet.
func holdsAllowedIdentity(snapshot *state.Snapshot, node string, service catalog.Name) bool {
	for key, leaf := range snapshot.LeavesOf(node) {
		if _, ok := usableService(snapshot, key, leaf.Value); !ok {
			continue
		}

		policy, err := snapshot.Policy(leaf.Value.ID.TrustDomain, service)
		if err == nil && policy.MayAllow(leaf.Value.ID) {
			return true
		}
	}

	return false
}

// nodes returns the reported nodes of each of the services.
func (s *sightings) nodes(services []catalog.Name) map[catalog.Name][]string {
	s.mu.Lock()
	defer s.mu.Unlock()

	maps.DeleteFunc(s.byCaller, func(_ string, report sighting) bool { return time.Since(report.reported) > sightingLifetime })

	nodes := map[catalog.Name][]string{}

	for _, report := range s.byCaller {
		for key := range report.instances {
			if slices.Contains(services, key.Service) && !slices.Contains(nodes[key.Service], key.Node) {
				nodes[key.Service] = append(nodes[key.Service], key.Node)
			}
		}
	}

	return nodes
}

// resume records that this server accepts agents again.
func (s *sightings) resume() {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.resumed = time.Now()
}

// servingSince returns the start of the period in which agents have been able to report to this server.
func (s *sightings) servingSince(started time.Time) time.Time {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.resumed.IsZero() {
		return started
	}

	return s.resumed
}

// countSighted adds the hosts that callers use, but that the catalog doesn't list, to the progress of a change.
func countSighted(progress []Propagation, f Fleet, snapshot *state.Snapshot, servingSince time.Time) {
	// Right after an outage, callers haven't had time to report.
	unreported := !slices.ContainsFunc(f.Replies, func(reply FleetReply) bool { return !reply.Recovering })

	for i := range progress {
		service := &progress[i]

		for key, record := range state.OfflineOf(snapshot, service.Service) {
			sighted := slices.ContainsFunc(f.Replies, func(reply FleetReply) bool {
				return slices.Contains(reply.Sighted[key.Service], key.Node)
			})

			switch {
			case snapshot.Runs(key.Node, key.Service) || slices.Contains(service.Sighted, key.Node): // already counted
			case sighted:
				service.Proxies++
				service.Offline++
				service.Sighted = append(service.Sighted, key.Node)
			case unreported && record.Value.Since.Before(servingSince):
				service.Uncertain = true
			case canStillServe(snapshot, key):
				service.ShutDown = append(service.ShutDown, key.Node)
			}
		}
	}
}

// canStillServe reports whether an offline instance has a valid certificate, with which it could accept calls without the servers.
func canStillServe(snapshot *state.Snapshot, key catalog.InstanceKey) bool {
	for leafKey, record := range snapshot.LeavesOf(key.Node) {
		leaf := record.Value
		service := catalog.Name{Namespace: leaf.ID.Namespace, Name: leaf.ID.Name}

		if service == key.Service && time.Now().Before(leaf.Expires) && !snapshot.LeafRevoked(leafKey, leaf) {
			return true
		}
	}

	return false
}
