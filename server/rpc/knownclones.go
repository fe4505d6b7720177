package rpc

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"log/slog"
	"slices"
	"time"

	"github.com/meshd/meshd/server/state"
)

// A lease ends when its host shuts down, so proven clones are also recorded with the node's identity. That keeps them out while the original
// is away, until a host joins under the name again. See DESIGN.md.
const (
	// maxClones limits the clones that are recorded for one node.
	maxClones = 16
	// maxCloneSession limits the stored length of a session, which the agent chooses.
	maxCloneSession = 64
)

// locationOf identifies a machine by both of its addresses: NAT can give two machines one source address, and a copied configuration can
// give them one advertised address.
func locationOf(source, advertised string) string {
	sum := sha256.Sum256([]byte(source + " " + advertised))
	return hex.EncodeToString(sum[:8])
}

// asClone returns the record that identifies the claimant as a clone.
func (who claimant) asClone() state.Clone {
	session := who.hello.GetSession()

	return state.Clone{
		Session:  session[:min(len(session), maxCloneSession)],
		Location: locationOf(who.address, who.hello.GetAddress()),
		Key:      who.caller.key,
		Expires:  who.caller.until,
	}
}

// clonesOf returns a node's recorded clones whose certificates haven't expired.
func clonesOf(r state.Reader, node string) []state.Clone {
	identity, _ := state.NodeIdentities.Get(r, node)

	return slices.DeleteFunc(slices.Clone(identity.Value.Clones), func(clone state.Clone) bool { return time.Now().After(clone.Expires) })
}

// isKnownClone reports whether the claimant has been proven to be a clone before.
func isKnownClone(r state.Reader, who claimant) bool {
	clones := clonesOf(r, who.caller.node)
	candidate := who.asClone()

	// A full list may be missing some clones, so a copied key then works only at the original's address.
	status, _ := state.NodeStatuses.Get(r, who.caller.node)
	overflow := len(clones) >= maxClones && status.Value.Address != "" && status.Value.Address != who.hello.GetAddress()

	return slices.ContainsFunc(clones, func(clone state.Clone) bool {
		return clone.Key == candidate.Key && (overflow || clone.Session == candidate.Session || clone.Location == candidate.Location)
	})
}

// recordClone remembers a claimant that connected while the node's agent was alive. holder is that agent's location.
func (s *leaseGuard) recordClone(ctx context.Context, who claimant, holder string) {
	node := who.caller.node

	_, err := s.state.Update(ctx, func(tx *state.Tx) error {
		identity, joined := state.NodeIdentities.Get(tx, node)
		clones := clonesOf(tx, node)

		if !joined || identity.Err != nil || len(clones) >= maxClones || isKnownClone(tx, who) {
			return identity.Err
		}

		clone := who.asClone()
		if holder == clone.Location {
			clone.Location = "" // it would lock out the original
		}

		identity.Value.Clones = append(clones, clone)

		return state.NodeIdentities.Put(tx, node, identity.Value)
	})
	if err != nil && ctx.Err() == nil {
		s.log.WarnContext(ctx, "failed to record a cloned host", slog.String("node", node), slog.Any("error", err))
	}
}
