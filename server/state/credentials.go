package state

import (
	"iter"
	"time"

	"github.com/meshd/meshd/server/acl"
)

const indexJoinToken = "\x00join"

// RevokedSecret is the tombstone of an API token's secret. It keeps a deleted or rotated secret from becoming valid again.
type RevokedSecret struct {
	Accessor string    `json:"accessor"`
	Time     time.Time `json:"time"`
	// Parent and Generated are copied from the token; see acl.Token.
	Parent    string `json:"parent,omitempty"`
	Generated bool   `json:"generated,omitempty"`
	// Handover is the acl.Hash of a value that lets the client that deleted the token reuse the secret; empty if no client may.
	Handover string `json:"handover,omitempty"`
}

// RevokedProof is a machine identity or host key with which a revoked node had joined.
type RevokedProof struct {
	Node string    `json:"node"`
	Time time.Time `json:"time"`
}

// The tombstones of revoked credentials.
var (
	// RevokedSecrets uses the same keys as Tokens.
	RevokedSecrets = byName[RevokedSecret]("revoked-secret")
	// RevokedProofs is keyed by NodeIdentity.Attested.
	RevokedProofs = byName[RevokedProof]("revoked-proof")
)

func joinTokens() Table[string, acl.JoinToken] {
	t := byName[acl.JoinToken]("join-token")
	tableImpl(t).also = func(hash string, token acl.JoinToken) []string {
		if token.Reusable() {
			return nil // it belongs to no node, and is not revoked with one
		}
		return []string{joinPath(indexJoinToken, token.Node, hash)}
	}
	return t
}

// JoinTokensOf yields a node's join tokens, and the records of the attestations that it joined with.
func (s *Snapshot) JoinTokensOf(node string) iter.Seq2[string, Record[acl.JoinToken]] {
	return tableImpl(JoinTokens).under(s, joinPath(indexJoinToken, node)+"/")
}

// PendingJoinTokens returns the keys of the join tokens that could still admit a host as a node.
func (s *Snapshot) PendingJoinTokens(node string, now time.Time) (hashes []string) {
	for hash, rec := range s.JoinTokensOf(node) {
		if rec.Value.Pending(now) {
			hashes = append(hashes, hash)
		}
	}
	return hashes
}

// RevokeJoinTokens deletes join tokens, and returns how many it found.
func RevokeJoinTokens(tx *Tx, hashes []string) (n int) {
	for _, hash := range hashes {
		if rec, ok := JoinTokens.Get(tx, hash); ok && rec.Value.Used == nil {
			JoinTokens.Delete(tx, hash)
			n++
		}
	}
	return n
}

// ValidToken returns the API token that has a secret, unless the secret was revoked. Stored data can have both a token and its tombstone.
func ValidToken(r Reader, hash string) (acl.Token, bool) {
	rec, ok := Tokens.Get(r, hash)
	ok = ok && rec.Err == nil && !RevokedByRule(r, rec.Value)
	return rec.Value, ok && !r.snapshot().Has(RevokedSecrets.Path(hash))
}
