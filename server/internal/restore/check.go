package restore

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/backup"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// snapshotCheck rejects snapshots that this cluster could not run from.
type snapshotCheck struct {
	authority    *signer.Authority
	trustDomain  string
	known, signs bool

	now *state.Snapshot // the state that is replaced
	// Properties of the snapshot, set by check:
	same   bool   // it was taken from this cluster
	serial uint64 // serial of its trust record
	// following holds the keys of current records that are kept based on what check has seen: the snapshot's namespaces, tokens, federations,
	// and issuers.
	following map[string]bool
}

// keep implements backup.Policy.Keep. A restore doesn't change the set of servers. Nor does it undo a rotation or revocation in the same
// cluster: hosts would stop trusting the servers, and stolen credentials would work again. Rollouts, drills, and drains reflect what is
// running on the hosts, which a restore doesn't undo.
func (c *snapshotCheck) keep(key string) bool {
	kind, name, _ := strings.Cut(key, "/")
	trust, rotated := state.Trusts.Get(c.now, state.Singleton{})
	switch state.Kind(kind) {
	case state.Servers.Kind(), state.Keyrings.Kind():
		return true
	case state.Peers.Kind(), state.Pairings.Kind(), state.PeerStreams.Kind(), state.Imports.Kind(): // a removed peer mesh must not come back
		return c.same
	case state.Federations.Kind(): // a federation replaced by a peering would stop its stream and stay trusted after its removal
		return c.same && slices.Contains(slices.Collect(maps.Values(state.PeerDomains(c.now))), name)
	case state.Rollouts.Kind(), state.Progresses.Kind(), state.Shifts.Kind():
		return c.same && c.following[key]
	case state.FetchedBundles.Kind(), state.ProviderKeys.Kind(): // the publisher may have withdrawn the snapshot's roots or keys
		return c.following[key]
	case state.Drills.Kind(), state.Injections.Kind(), state.NodeDrains.Kind(), state.InstanceDrains.Kind():
		return c.same
	case state.Trusts.Kind():
		return c.same && rotated && trust.Err == nil && trust.Value.Serial >= c.serial
	case state.Leaves.Kind(), state.Revocations.Kind():
		return c.same && c.now.Has(key)
	case state.ACMEAccounts.Kind(), state.ACMECertificates.Kind(): // the snapshot's certificates may have expired
		return c.now.Has(key)
	case state.JWTKeys.Kind(), state.CARequests.Kind(): // issued JWTs and CSRs need these; an emergency rotation or a use retired the old ones
		return c.same && (rotated || c.now.Has(key))
	case state.Tokens.Kind(), state.JoinTokens.Kind(), state.PipelineEpochs.Kind(): // see keepRevoked
		return c.following[key]
	case state.RevokedSecrets.Kind(), state.RevokedProofs.Kind():
		return c.now.Has(key)
	case state.SentAlerts.Kind(): // the next leader must resolve the alerts already sent
		return c.same
	default:
		return false
	}
}

func (c *snapshotCheck) keepRollouts(namespace string) {
	for service := range state.Rollouts.All(c.now) {
		if service.Namespace == namespace {
			for _, key := range []string{state.Rollouts.Path(service), state.Progresses.Path(service), state.Shifts.Path(service)} {
				c.following[key] = true
			}
		}
	}
}

// check implements backup.Policy.Check.
func (c *snapshotCheck) check(pair store.Pair) error {
	c.keepRevoked(pair)
	if namespace, ok := strings.CutPrefix(pair.Key, string(state.Namespaces.Kind())+"/"); ok {
		c.keepRollouts(namespace)
	}
	if name, ok := strings.CutPrefix(pair.Key, string(state.Federations.Kind())+"/"); ok {
		now, _ := state.Federations.Get(c.now, name)
		fetched, _ := state.FetchedBundles.Get(c.now, name)
		then, _ := state.Federations.Read(name, pair.Value)
		c.following[state.FetchedBundles.Path(name)] = then.URL == now.Value.URL && fetched.Value.Bundle != "" || c.keep(pair.Key)
	}
	if name, ok := strings.CutPrefix(pair.Key, string(state.ProviderKeys.Kind())+"/"); ok {
		now, _ := state.ProviderKeys.Get(c.now, name)
		then, _ := state.ProviderKeys.Read(name, pair.Value)
		c.following[pair.Key] = then.Issuer == now.Value.Issuer // even without keys: the issuer may have withdrawn them all
	}
	switch pair.Key {
	case state.Clusters.Path(state.Singleton{}):
		c.known = true
		return c.cluster(pair)
	case state.Authorities.Path(provider.Builtin), state.Trusts.Path(state.Singleton{}):
		c.signs = true
		return c.signer(pair)
	case "":
		if !c.known || !c.signs {
			return fmt.Errorf("%w: it is missing the cluster record or the CA record", backup.ErrForeign)
		}
	}
	return nil
}

func (c *snapshotCheck) cluster(pair store.Pair) error {
	cluster, err := state.Clusters.Read(state.Singleton{}, pair.Value)
	c.same = cluster.ID() == c.now.ClusterID()
	switch own := c.trustDomain; {
	case err != nil:
		return fmt.Errorf("%w: %w", backup.ErrForeign, err)
	case cluster.TrustDomain != own:
		return fmt.Errorf("%w: its trust domain is %q, but this cluster's is %q", backup.ErrForeign, cluster.TrustDomain, own)
	case cluster.FeatureLevel > catalog.FeatureLevel:
		return fmt.Errorf("%w: this version is too old for the cluster: the snapshot is at feature level %d, but this binary supports only level %d",
			backup.ErrForeign, cluster.FeatureLevel, catalog.FeatureLevel)
	default:
		return nil
	}
}

// signer rejects a CA that this cluster can't sign with, because after the restore no certificate could be renewed and no server could start.
func (c *snapshotCheck) signer(pair store.Pair) error {
	var t rotation.Trust
	var err error
	if pair.Key == state.Trusts.Path(state.Singleton{}) {
		t, err = state.Trusts.Read(state.Singleton{}, pair.Value)
		c.serial = t.Serial
	} else {
		t.Signer, err = pki.Describe(pair.Value)
	}
	if err == nil {
		_, err = c.authority.Signer(t.Signer)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", backup.ErrForeign, err)
	}
	return nil
}

// keepRevoked prevents a restore from reviving a credential that has been revoked, rotated, or used since the snapshot.
func (c *snapshotCheck) keepRevoked(pair store.Pair) {
	switch kind, hash, _ := strings.Cut(pair.Key, "/"); state.Kind(kind) {
	case state.Tokens.Kind():
		then, _ := state.Tokens.Read(hash, pair.Value)
		now, exists := state.Tokens.Get(c.now, hash)
		loggedOut := c.same && then.IsSession() && !exists // a logout leaves no tombstone
		c.following[pair.Key] = loggedOut || now.Value.Superseded || c.now.Has(state.RevokedSecrets.Path(hash))
	case state.JoinTokens.Kind():
		then, _ := state.JoinTokens.Read(hash, pair.Value)
		c.following[pair.Key] = c.same && then.Used == nil
	case state.PipelineEpochs.Kind():
		c.following[pair.Key] = c.same
	default:
	}
}
