package peering

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/svid"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// tokenPrefix precedes the text of a ca.JoinToken, which carries the hash of the pairing's key.
	tokenPrefix = "peer."
	defaultTTL  = time.Hour
	maxTTL      = 7 * 24 * time.Hour

	maxRootBytes = 32 << 10
	maxRevoked   = 2048
)

// errTooOld refuses a peer mesh below catalog.MinFeatureLevel. Such a mesh doesn't send its version. Both meshes show the message.
var errTooOld = &client.Error{
	Code:    client.CodeConflict,
	Message: "the older mesh runs a version before " + catalog.MinVersion + ", which is too old for the other mesh: " + catalog.UpgradeAdvice,
}

func refusal(code client.Code, next, format string, args ...any) error {
	return &client.Error{Code: code, Message: fmt.Sprintf(format, args...), Next: next}
}

// CheckSpec rejects a peer that conflicts with the current state.
func CheckSpec(tx *state.Tx, spec peers.Peer) error {
	if _, exists := state.Peers.Get(tx, spec.Name); !exists && state.Peers.Pending(tx) >= catalog.MaxPeers {
		return refusal(client.CodeConflict, "remove one first", "a mesh can have at most %d peers", catalog.MaxPeers)
	}
	if rec, _ := state.Pairings.Get(tx, spec.Name); rec.Value.Paired() && spec.TrustDomain != "" && spec.TrustDomain != rec.Value.Site.TrustDomain {
		return pairedAlready(spec.Name, rec.Value)
	}
	return nil
}

func pairedAlready(name string, p state.Pairing) error {
	return refusal(client.CodeConflict, "choose another name, or first run "+shell.Command("meshctl peer remove %s", name), "peer %s is already paired with %s", name, p.Site.TrustDomain)
}

// Unpair removes all trust in a peer.
func Unpair(tx *state.Tx, name string) {
	state.Pairings.Delete(tx, name)
	state.PeerStreams.Delete(tx, name)
}

// prepare returns a peer's pairing, creating the peer and the pairing if needed.
func (m *Manager) prepare(tx *state.Tx, spec peers.Peer) (p state.Pairing, created bool, err error) {
	if err := spec.Validate(); err != nil {
		return p, false, refusal(client.CodeInvalid, "", "peer: %v", err)
	}
	old, exists := state.Peers.Get(tx, spec.Name)
	if !exists {
		err = cmp.Or(CheckSpec(tx, spec), state.Peers.Put(tx, spec.Name, spec))
	} else if len(spec.Advertise) > 0 && !slices.Equal(spec.Advertise, old.Value.Advertise) {
		err = refusal(client.CodeConflict, "apply the peer with the new advertise addresses, or remove it first", "peer %s already exists and advertises different addresses", spec.Name)
	}
	rec, _ := state.Pairings.Get(tx, spec.Name)
	if p = rec.Value; err == nil && p.Own.IsZero() {
		p, err = m.newPairing()
	}
	return p, !exists, err
}

// Issuer is the caller that asks for a peering token. The zero Issuer is a local administrator.
type Issuer struct {
	// Accessor identifies the caller's API token.
	Accessor string
	// Check, unless nil, can refuse the transaction that stores the peering token.
	Check func(*state.Tx) error
}

// RevokeTokens voids up to limit unused peering tokens that the given API tokens created, and returns how many.
func RevokeTokens(tx *state.Tx, accessors map[string]bool, limit int) (n int, err error) {
	for name, rec := range state.Pairings.All(tx) {
		if p := rec.Value; accessors[p.TokenParent] && !p.Paired() && n < limit {
			p.Token, p.TokenEnds, p.TokenParent = ca.Hash{}, time.Time{}, ""
			if err := state.Pairings.Put(tx, name, p); err != nil {
				return 0, err
			}
			n++
		}
	}
	return n, nil
}

// Token returns a token that lets one mesh become the named peer. It invalidates any previous token.
func (m *Manager) Token(ctx context.Context, name string, req client.PeerTokenRequest, by Issuer) (out client.JoinToken, err error) {
	ttl, secret := cmp.Or(req.TTL.Std(), defaultTTL), []byte(rand.Text())
	if ttl < 0 || ttl > maxTTL {
		return out, refusal(client.CodeInvalid, "use a TTL of at most 7d", "invalid token TTL %s", req.TTL)
	}
	out.Expires = time.Now().Add(ttl).UTC()
	_, err = m.cfg.State.Update(ctx, func(tx *state.Tx) error {
		p, _, err := m.prepare(tx, peers.Peer{Name: name, Advertise: req.Advertise})
		if err == nil && by.Check != nil {
			err = by.Check(tx)
		}
		if err != nil {
			return err
		}
		if p.Paired() {
			return pairedAlready(name, p)
		}
		spec, _ := state.Peers.Get(tx, name)
		text, err := ca.JoinToken{Servers: advertised(tx.Snapshot(), spec.Value), Roots: p.Own, Secret: ca.NewSecret(secret)}.Encode()
		if err != nil {
			return refusal(client.CodeUnavailable, "try again in a moment", "the servers have not announced their addresses: %v", err)
		}
		out.Token, p.Token, p.TokenEnds, p.TokenParent = tokenPrefix+text, sha256.Sum256(secret), out.Expires, by.Accessor
		return state.Pairings.Put(tx, name, p)
	})
	return out, err
}

// Join redeems another mesh's token. The key is stored first, so that the other mesh recognizes a retry after a lost response.
func (m *Manager) Join(ctx context.Context, name, text string) error {
	text, ok := strings.CutPrefix(credential.Clean(text), tokenPrefix)
	token, err := ca.ParseJoinToken(text)
	if !ok {
		err = fmt.Errorf("it does not start with %q", tokenPrefix)
	}
	if err = cmp.Or(err, peers.Peer{Name: "any", Servers: token.Servers}.Validate()); err != nil {
		return refusal(client.CodeInvalid, "copy the entire output of meshctl peer token NAME from the other mesh", "invalid peering token: %v", err)
	}
	if own, _ := m.pairingFor(serverName(token.Roots)); own != "" {
		return refusal(client.CodeConflict, "use it in the other mesh", "this token was created by this mesh")
	}
	var p state.Pairing
	var created bool
	_, err = m.cfg.State.Update(ctx, func(tx *state.Tx) (err error) {
		if p, created, err = m.prepare(tx, peers.Peer{Name: name}); err != nil {
			return err
		}
		if p.Paired() && p.Theirs != token.Roots {
			return pairedAlready(name, p)
		}
		return state.Pairings.Put(tx, name, p)
	})
	if err != nil || p.Paired() || state.IsDryRun(ctx) {
		return err
	}
	confirmed, err := m.introduce(ctx, name, p, token)
	if err != nil && created && !confirmed {
		m.abandon(ctx, name, p.Own)
	}
	if _, ours := errors.AsType[*client.Error](err); err == nil || ours {
		return err
	} else if errors.Is(err, errRefused) {
		return refusal(client.CodeConflict, "", "%s", describe(err))
	}
	return refusal(client.CodeConflict, "this mesh's servers must be able to reach the addresses in the token; to change them, run meshctl peer remove NAME and meshctl peer token NAME --advertise ADDRESS in the other mesh", "%s", describe(err))
}

// abandon removes what a failed Join has created.
func (m *Manager) abandon(ctx context.Context, name string, own ca.Hash) {
	_, _ = m.cfg.State.Update(ctx, func(tx *state.Tx) error { // on failure an unpaired peer remains, which trusts nothing
		if rec, _ := state.Pairings.Get(tx, name); rec.Value.Own == own && !rec.Value.Paired() {
			Unpair(tx, name)
			state.Peers.Delete(tx, name)
		}
		return nil
	})
}

// introduce is the client side of admit. Both sides validate before either stores the pairing. confirmed means that the other side may have
// stored it.
func (m *Manager) introduce(ctx context.Context, name string, p state.Pairing, token ca.JoinToken) (confirmed bool, err error) {
	w, err := m.dial(ctx, name, p, token.Roots, token.Servers)
	if err != nil {
		return false, err
	}
	defer w.close()
	s := m.cfg.State.Snapshot()
	answer, err := w.ask(frame{Secret: token.Secret.Reveal(), Site: new(m.site(s, name))})
	if err != nil {
		return false, err
	}
	site := *cmp.Or(answer.Site, &state.Site{})
	if err := m.checkSite(s, name, site); err != nil {
		return false, err
	}
	if _, err := w.ask(frame{Commit: true}); err != nil {
		return true, err
	}
	_, err = m.cfg.State.Update(ctx, func(tx *state.Tx) error {
		if rec, _ := state.Pairings.Get(tx, name); rec.Value.Own != p.Own || rec.Value.Paired() {
			return refusal(client.CodeConflict, "try again", "peer %s was modified concurrently", name)
		}
		return m.pair(tx, name, state.Pairing{Key: p.Key, Own: p.Own, Theirs: token.Roots, Dials: true, Joined: token.Servers, Site: site})
	})
	return true, err
}

// admit pairs with the mesh that presents a token.
func (m *Manager) admit(ctx context.Context, w *wire, name string, first frame) error {
	check := func(r state.Reader) (state.Pairing, error) {
		rec, _ := state.Pairings.Get(r, name)
		switch p := rec.Value; {
		case p.Token.IsZero():
			return p, errors.New("the token was revoked: create a new one")
		case p.Token != sha256.Sum256(first.Secret):
			return p, errors.New("a newer token has replaced this one")
		case p.Paired() && p.Theirs != w.key():
			return p, errors.New("the token was already used: remove the peer from the mesh that issued it, and create a new token")
		case !p.Paired() && time.Now().After(p.TokenEnds):
			return p, errors.New("the token has expired: create a new one")
		default:
			return p, m.checkSite(r, name, *first.Site)
		}
	}
	s := m.cfg.State.Snapshot()
	if _, err := check(s); err != nil {
		return err
	}
	if answer, err := w.ask(frame{Site: new(m.site(s, name))}); err != nil || !answer.Commit {
		return err
	}
	var again bool
	_, err := m.cfg.State.Update(ctx, func(tx *state.Tx) error {
		p, err := check(tx)
		if again = p.Paired(); err != nil || again {
			return err
		}
		p.Theirs, p.Site = w.key(), *first.Site
		return m.pair(tx, name, p)
	})
	if err != nil {
		return err
	}
	if !again {
		m.audit(w, name, "trust domain "+first.Site.TrustDomain+" used the token")
	}
	return w.write(frame{Commit: true})
}

func (m *Manager) pair(tx *state.Tx, name string, p state.Pairing) error {
	return cmp.Or(
		m.checkSite(tx, name, p.Site), state.Pairings.Put(tx, name, p), state.PeerStreams.Put(tx, name, state.PeerStream{Since: time.Now().UTC()}),
		tx.RestorePeer(name, p.Site.TrustDomain),
	)
}

// checkSite rejects a peer that is too old, or that could assert identities that aren't its own.
func (m *Manager) checkSite(r state.Reader, name string, site state.Site) error {
	refuse := func(format string, args ...any) error { return refusal(client.CodeConflict, "", format, args...) }
	if site.FeatureLevel < catalog.MinFeatureLevel {
		return errTooOld
	}
	domain := site.TrustDomain
	if len(slices.Concat(site.Roots...)) > maxRootBytes || len(site.Revoked) > maxRevoked {
		return refuse("a peer mesh may send at most %d bytes of roots and %d revoked keys", maxRootBytes, maxRevoked)
	}
	bundle, err := site.Bundle()
	if err == nil { // in the form that hosts receive
		_, err = svid.Bundle{Roots: bundle.Roots(domain)}.MarshalJSON()
	}
	if err = cmp.Or(err, site.Gateways.Validate(), peers.Peer{Name: name, Servers: site.Servers}.Validate()); err != nil {
		return refuse("the remote mesh sent invalid peering information: %s", describe(err))
	}
	spec, _ := state.Peers.Get(r, name)
	domains := state.PeerDomains(r)
	_, federated := state.Federations.Get(r, domain)
	switch want := cmp.Or(domains[name], spec.Value.TrustDomain, domain); {
	case domain == m.cfg.TrustDomain:
		return refuse("both meshes have the trust domain %s, so each could issue the other's identities: peer meshes must use different trust domains", domain)
	case domain != want:
		return refuse("peer %s must have the trust domain %s, not %s", name, want, domain)
	case federated:
		return refuse("%s is already federated with %s: delete that federation first", m.cfg.TrustDomain, domain)
	case domains[name] == "" && slices.Contains(slices.Collect(maps.Values(domains)), domain):
		return refuse("%s is already a peer of %s under another name", domain, m.cfg.TrustDomain)
	}
	if shareKey(bundle.Roots(domain), m.cfg.Roots().Roots(m.cfg.TrustDomain)) {
		return refuse("both meshes have the same root, so each could issue the other's identities: run meshctl ca rotate in one of them")
	}
	if domains[name] != "" {
		return nil
	}
	return m.checkNewcomer(r, spec.Value, domain, bundle.Roots(domain))
}

// checkNewcomer rejects a mesh that would gain access meant for another. It must not be applied to a mesh that is already paired: roots are
// public, so any peer could break another peer's stream by claiming its root.
func (m *Manager) checkNewcomer(r state.Reader, spec peers.Peer, domain string, roots []*x509.Certificate) error {
	for _, rec := range state.Pairings.All(r) {
		if other, err := rec.Value.Site.Bundle(); err == nil && shareKey(roots, other.Roots(rec.Value.Site.TrustDomain)) {
			return refusal(client.CodeConflict, "", "%s has the same root as another peer of %s, so each could issue the other's identities: run meshctl ca rotate in that mesh to give it a unique root",
				domain, m.cfg.TrustDomain)
		}
	}
	for key := range state.Intentions.All(r) {
		if key.SourceTrustDomain == domain && spec.TrustDomain == "" { // nothing proves a trust domain: each mesh chooses its own
			return refusal(client.CodeConflict, "", "intentions in %s already refer to the trust domain %s: if they should apply to this peer, apply peer %q { trust_domain = %[2]q } in %[1]s",
				m.cfg.TrustDomain, domain, spec.Name)
		}
	}
	return nil
}

func shareKey(a, b []*x509.Certificate) bool {
	return slices.ContainsFunc(a, func(x *x509.Certificate) bool {
		return slices.ContainsFunc(b, func(y *x509.Certificate) bool { return ca.KeyOf(x) == ca.KeyOf(y) })
	})
}
