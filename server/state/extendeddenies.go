package state

import (
	"maps"
	"slices"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/datacenter"
)

// Datacenter returns the peer mesh with the given name as a datacenter, whether or not it is declared as one.
func Datacenter(r Reader, name string) datacenter.Peer {
	peer := datacenter.Peer{Name: name, NoTemporary: r.snapshot().FeatureLevel() < temporaryLevel}
	if pairing, _ := Pairings.Get(r, name); pairing.Value.Paired() {
		peer.TrustDomain = pairing.Value.Site.TrustDomain
	}

	return peer
}

// Datacenters returns the peer meshes that are declared as datacenters.
func (s *Snapshot) Datacenters() []datacenter.Peer {
	var all []datacenter.Peer
	for name, peer := range Peers.All(s) {
		if peer.Value.Datacenter {
			all = append(all, Datacenter(s, name))
		}
	}

	return all
}

// ExtendedDenies returns the intentions that extend a destination's local denies to the callers in other datacenters. all and facts are
// the destination's intentions and their facts. Hosts get them as ordinary intentions, so a deny doesn't depend on their version.
func (s *Snapshot) ExtendedDenies(trustDomain string, facts intentions.Facts, all []intentions.Intention) []datacenter.Deny {
	var denies []datacenter.Deny
	for _, peer := range s.Datacenters() {
		if _, named := facts.Peers[peer.Name]; named {
			denies = append(denies, peer.Denies(trustDomain, facts.Labels, all)...)
		}
	}

	return denies
}

// RequireLevelForException raises the feature level if an expiring allow for a datacenter's caller is an exception to a local deny,
// because below that level, the deny would override it. after holds all intentions as they will be once the transaction commits.
func (tx *Tx) RequireLevelForException(trustDomain string, key intentions.Key, after map[intentions.Key]intentions.Intention) error {
	destination := destinationOf(key)
	related := maps.Clone(after)
	maps.DeleteFunc(related, func(other intentions.Key, _ intentions.Intention) bool { return !other.CoversDestination(destination) })

	all := slices.Collect(maps.Values(related))
	labels := Facts(tx.Peek(), destination.Namespace, all...).Labels

	for _, peer := range tx.base.Datacenters() {
		peer.NoTemporary = false

		for _, deny := range peer.Denies(trustDomain, labels, all) {
			sameCalls := key
			sameCalls.SourceTrustDomain = deny.Key.SourceTrustDomain

			if deny.Key == sameCalls && len(deny.Intention.Temporary) > 0 {
				return tx.needLevel(temporaryLevel, "a temporary exception to intention "+deny.From.String())
			}
		}
	}

	return nil
}
