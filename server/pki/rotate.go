package pki

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
)

const (
	// clientHold is the time allowed for updating the files of clients that a cross-signature can't help.
	clientHold = time.Hour
	// federationHold is three times the interval at which federated meshes fetch the roots.
	federationHold = 15 * time.Minute
)

// Rotate starts a rotation, or adds the request's options to the rotation in progress.
func (p PKI) Rotate(ctx context.Context, by string, req client.CARotateRequest) (client.CAStatus, error) {
	s, t, err := p.fresh(ctx)
	if err != nil {
		return client.CAStatus{}, err
	}
	for _, node := range req.Exclude {
		if _, ok := state.Nodes.Get(s, node); !ok && !isPeer(s, node) {
			return client.CAStatus{}, noNode(s, node)
		}
	}
	if req.Hold != nil && *req.Hold < 0 {
		return client.CAStatus{}, refusal(client.CodeInvalid, "use 0s to skip the hold period", "the hold period must not be negative")
	}
	if t.Rotation.Running() {
		return p.change(ctx, func(_ *state.Tx, t rotation.Trust, now time.Time) (rotation.Trust, error) {
			if !continues(t, req) {
				return t, rotation.ErrRunning
			}
			return t.Amend(options(req, t.Rotation.Started), now)
		})
	}
	next, err := p.prepare(ctx, s, t, req)
	if err != nil {
		return client.CAStatus{}, err
	}
	status, err := p.change(ctx, func(tx *state.Tx, stored rotation.Trust, now time.Time) (rotation.Trust, error) {
		if stored.Signer.Key != t.Signer.Key {
			return stored, rotation.ErrRunning
		}
		o := options(req, now)
		if o.Hold == nil {
			o.Hold = defaultHold(tx.Snapshot(), next, now)
		}
		if req.Certificate != "" {
			state.CARequests.Delete(tx, state.Singleton{})
		}
		return stored.Start(next, by, o, now)
	})

	if unverified := p.unverified(ctx, req); err == nil && unverified != "" {
		status, err = p.Status(s) // the new status would describe the stand-in
		status.Unverified = unverified
	}

	return status, err
}

// unverified says what a dry run can't check because the next CA is external, or returns "". Testing such a CA would make it issue certificates.
func (p PKI) unverified(ctx context.Context, req client.CARotateRequest) string {
	name := cmp.Or(req.Provider, p.Factory.Config.Provider)
	if !state.IsDryRun(ctx) || req.Certificate != "" || name != provider.Vault && name != provider.StepCA {
		return ""
	}

	text := "the external CA (" + name + ") was not contacted: the real command needs it to be reachable, accept the servers' credentials and issue valid certificates"
	if req.Emergency {
		text += "; an emergency rotation also fails unless its root has a different key than the current root"
	}

	return text
}

// continues reports whether a request refers to the rotation in progress rather than a new one.
func continues(t rotation.Trust, req client.CARotateRequest) bool {
	r, to := t.Rotation, t.Signer
	if t.Other != nil && (r.Phase == rotation.Distributing || r.Aborted) {
		to = *t.Other
	}
	if r.Aborted && len(req.Exclude) == 0 && !req.CutConnections && !req.Emergency {
		return false
	}
	return req.Certificate == "" && (req.Provider == "" || req.Provider == to.Provider) && (!req.NoCrossSign || !r.CrossSigned)
}

func options(req client.CARotateRequest, started time.Time) rotation.Options {
	o := rotation.Options{Excluded: req.Exclude, Cut: req.CutConnections, Emergency: req.Emergency}
	if req.Hold != nil {
		o.Hold = &rotation.Hold{Until: started.Add(req.Hold.Std()), Why: "an operator requested it", Manual: true}
	}
	return o
}

// defaultHold returns the longest hold that is needed, or nil. For reusable join tokens, see blockingTokens.
func defaultHold(s *state.Snapshot, next rotation.Authority, now time.Time) (hold *rotation.Hold) {
	need := func(until time.Time, why string) {
		if until.After(now) && (hold == nil || until.After(hold.Until)) {
			hold = &rotation.Hold{Until: until, Why: why}
		}
	}
	if state.Federations.Len(s) > 0 {
		need(now.Add(federationHold), "federated meshes need time to fetch both roots")
	}
	if next.Cross != nil {
		return hold
	}
	if state.Leases.Len(s) > 0 {
		need(now.Add(clientHold), "there is no cross-signature, so login contexts, MESH_CACERT files and join.roots need both roots first")
	}
	for _, token := range state.JoinTokens.All(s) {
		if t := token.Value; t.Pending(now) && !t.Reusable() {
			need(t.Expires, "the unused join token for node "+t.Node+" trusts only the old root")
		}
	}
	for node, forgotten := range state.ForgottenNodes.All(s) {
		need(forgotten.Value.MayServeUntil, "forgotten node "+node+" didn't shut down, so its host may only be partitioned, and couldn't rejoin afterward; "+
			"if all such hosts are gone or have rejoined, run meshctl ca rotate --hold 0s")
	}
	return hold
}

// prepare creates the next authority, has it cross-signed if possible, and tests it. It stores nothing.
func (p PKI) prepare(ctx context.Context, s *state.Snapshot, t rotation.Trust, req client.CARotateRequest) (rotation.Authority, error) {
	made, err := p.create(ctx, s, t, req)
	if err != nil {
		return rotation.Authority{}, err
	}
	next, err := Encode(made)
	if err != nil {
		return next, err
	}
	roots, err := x509.ParseCertificates(slices.Concat(t.Signer.Root, next.Root))
	if err != nil {
		return next, err
	}
	if next.Key == t.Signer.Key && !bytes.Equal(roots[0].RawSubject, roots[1].RawSubject) {
		return next, refusal(client.CodeInvalid, "create the new root with a new key", "the new root has the same key as the current root, but a different subject")
	}
	if err := p.try(ctx, next); err != nil {
		return next, unusable(err)
	}
	present, err := Decode(t.Signer)
	if err != nil || next.Key == t.Signer.Key || req.Emergency || req.NoCrossSign {
		return next, err
	}
	if cross, err := p.Factory.CrossSign(present, roots[1], time.Now()); err == nil {
		crossed := next
		crossed.Before, crossed.Cross = t.Signer.Root, cross.Raw
		if p.try(ctx, crossed) == nil { // the old root's constraints may rule it out
			return crossed, nil
		}
	}
	return next, nil
}

func (p PKI) create(ctx context.Context, s *state.Snapshot, t rotation.Trust, req client.CARotateRequest) (made provider.State, err error) {
	const offline = "sign the output of meshctl ca csr with the root, and pass the result with --certificate"
	configured := provider.State{Provider: p.Factory.Config.Provider}.Name()
	switch {
	case req.Certificate != "" && req.Provider != "" && req.Provider != provider.Offline:
		return made, refusal(client.CodeInvalid, "omit the provider", "a certificate can be used only with an offline root, not with %.40q", req.Provider)
	case req.Certificate != "":
		var request provider.Request
		if rec, _ := state.CARequests.Get(s, state.Singleton{}); json.Unmarshal(rec.Raw, &request) != nil {
			return made, refusal(client.CodeConflict, offline, "there is no pending certificate request")
		}
		made, err = p.Factory.Import(request, []byte(req.Certificate), time.Now()) //nolint:contextcheck // importing does no I/O
	case req.Provider == provider.Offline, req.Provider == "" && t.Signer.Provider == provider.Offline:
		return made, refusal(client.CodeInvalid, offline+"; or choose another authority with --provider", "an offline root needs a certificate")
	case req.Provider == "" && configured == provider.Builtin && t.Signer.Provider != configured:
		// Don't move away from the organization's CA just because a line was never added to server.hcl.
		return made, refusal(client.CodeInvalid, "choose one with --provider", "the current provider is %s, but server.hcl on %s specifies %s", t.Signer.Provider, p.Server, configured)
	case p.unverified(ctx, req) != "":
		// A built-in CA stands in, so that the checks that don't depend on the CA still run. Callers must not report on it.
		config := p.Factory.Config
		config.Provider = cmp.Or(req.Provider, configured)

		if err = config.Validate(); err == nil {
			made, err = p.Factory.Create(ctx, provider.Builtin, time.Now())
		}
	default:
		made, err = p.Factory.Create(ctx, req.Provider, time.Now())
	}
	if err != nil {
		return made, unusable(err)
	}
	return made, nil
}

func unusable(err error) error {
	code := client.CodeInvalid
	if errors.Is(err, ca.ErrUnavailable) {
		code = client.CodeUnavailable
	}
	return refusal(code, "nothing was changed", "cannot use the new CA: %v", err)
}

// Abort rolls the rotation in progress back to the old root.
// Unless started is zero, it must be that rotation's start.
func (p PKI) Abort(ctx context.Context, started time.Time) (client.CAStatus, error) {
	return p.change(ctx, func(_ *state.Tx, t rotation.Trust, now time.Time) (rotation.Trust, error) {
		if !started.IsZero() && t.Rotation.Running() && !started.Equal(t.Rotation.Started) {
			return t, refusal(client.CodeConflict, "review the current rotation, and try again",
				"another rotation started at %s; nothing was changed", t.Rotation.Started.Format(time.RFC3339))
		}

		return t.Abort(now)
	})
}

// Request returns the CSR for an intermediate. It stays the same until a rotation uses it, so that asking again doesn't invalidate a
// certificate that is being issued.
func (p PKI) Request(ctx context.Context) (client.CARequest, error) {
	var request provider.Request
	_, err := p.State.Update(ctx, func(tx *state.Tx) (err error) {
		if rec, ok := state.CARequests.Get(tx, state.Singleton{}); ok {
			return json.Unmarshal(rec.Raw, &request)
		}
		if request, err = p.Factory.Request(); err != nil {
			return err
		}
		raw, err := json.Marshal(request)
		if err != nil {
			return err
		}
		return state.CARequests.PutRaw(tx, state.Singleton{}, raw)
	})
	return client.CARequest{CSR: string(request.PEM())}, err
}

func (p PKI) fresh(ctx context.Context) (*state.Snapshot, rotation.Trust, error) {
	s, err := p.State.Fresh(ctx)
	if err != nil {
		return nil, rotation.Trust{}, err
	}
	t, err := Load(s)
	return s, t, err
}

// A transition computes the next trust from the stored one.
type transition = func(*state.Tx, rotation.Trust, time.Time) (rotation.Trust, error)

func (p PKI) update(ctx context.Context, next transition) error {
	_, err := p.State.Update(ctx, func(tx *state.Tx) error {
		t, err := Load(tx)
		before := t.Rotation
		if err == nil {
			t, err = next(tx, t, time.Now().UTC())
		}
		if err != nil {
			return err
		}
		if r := t.Rotation; r.Running() && r.Emergency && (!before.Running() || !before.Emergency) {
			// These keys were stored alongside the old root's key. The leader creates new ones.
			state.JWTKeys.Delete(tx, state.Singleton{})
		}
		return Save(tx, t)
	})
	return err
}

// change is like update, but for an operator's request. It returns the new status, or an error with a suggested next step.
func (p PKI) change(ctx context.Context, next transition) (client.CAStatus, error) {
	err := p.update(ctx, next)
	if err == nil {
		return p.Status(p.State.Updated(ctx))
	}
	for is, todo := range map[error]string{
		rotation.ErrRunning:  "wait for it to finish; meshctl ca status shows what it is waiting for",
		rotation.ErrIdle:     "see meshctl ca status",
		rotation.ErrTooLate:  "wait for this rotation to finish, then start another one",
		rotation.ErrSameRoot: "an emergency rotation requires a new root; --provider builtin creates one immediately",
	} {
		if errors.Is(err, is) {
			return client.CAStatus{}, refusal(client.CodeConflict, todo, "%v", err)
		}
	}
	return client.CAStatus{}, err
}

func noNode(s *state.Snapshot, node string) error {
	next := "see meshctl nodes"
	if near := catalog.Closest(node, state.Nodes.Keys(s)); near != "" {
		next = "did you mean " + near + "?"
	}
	return refusal(client.CodeNotFound, next, "node %.63q does not exist", node)
}
