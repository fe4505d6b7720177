package pki

import (
	"crypto/x509"
	"fmt"
	"strings"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
)

// Status describes the CA of a snapshot.
func (p PKI) Status(s *state.Snapshot) (client.CAStatus, error) {
	t, err := Load(s)
	if err != nil {
		return client.CAStatus{}, err
	}
	td := p.Factory.TrustDomain
	roots, err := t.Bundle(td)
	if err != nil {
		return client.CAStatus{}, err
	}
	out := client.CAStatus{TrustDomain: td, Fingerprint: roots.Hash(td).String(), Rotation: describe(s, t, p.Away, time.Now()), FirstExpiry: firstExpiry(s)}
	add := func(a rotation.Authority, role string) {
		alone, _ := rotation.Trust{Signer: a}.Bundle(td) // it was read above
		root := client.CARoot{Provider: a.Provider, Role: role, Fingerprint: alone.Hash(td).String()}
		if signer, err := p.open(a); err != nil {
			out.Notes = append(out.Notes, fmt.Sprintf("server %s can't open the %s authority: %v", p.Server, role, err))
		} else {
			root.Subject = signer.Root().Subject.String()
			root.Expires, root.IssuerExpires = signer.Expires()
			for _, note := range signer.Capabilities().Notes {
				out.Notes = append(out.Notes, a.Provider+": "+note)
			}
		}
		out.Roots = append(out.Roots, root)
	}
	switch add(t.Signer, "signing"); {
	case t.Other == nil:
	case t.Rotation.Phase == rotation.Distributing:
		add(*t.Other, "next")
	default:
		add(*t.Other, "leaving")
	}
	if want := p.Factory.Config.Provider; want != "" && want != t.Signer.Provider && t.Signer.Provider != provider.Offline && !t.Rotation.Running() {
		out.Notes = append(out.Notes, fmt.Sprintf("server.hcl on %s specifies the provider %s, but the current provider is %s: to switch, run %s", p.Server, want, t.Signer.Provider,
			shell.Command("meshctl ca rotate --provider %s", want)))
	}
	if note := leftBehind(s); note != "" && t.Rotation.Running() && !t.Rotation.Aborted {
		out.Notes = append(out.Notes, note)
	}
	if state.CARequests.Len(s) > 0 {
		out.Notes = append(out.Notes, "the request from meshctl ca csr is pending: complete it with meshctl ca rotate --certificate FILE")
	}
	for key, rec := range state.Revocations.All(s) {
		if leaf, ok := state.Leaves.Get(s, key); ok && !rec.Value.NodeDeleted || key.Key.IsZero() {
			r := rec.Value
			out.Revocations = append(out.Revocations, client.Revocation{Node: key.Node, Serial: leaf.Value.Serial, Time: r.Time, By: r.By, Reason: r.Reason})
		}
	}
	return out, nil
}

func describe(s *state.Snapshot, t rotation.Trust, away func(string) bool, now time.Time) *client.Rotation {
	r := t.Rotation
	if r.Phase == "" {
		return nil
	}
	out := &client.Rotation{
		Phase: string(r.Phase), Since: r.Since, Started: r.Started, By: r.By,
		Aborted: r.Aborted, Emergency: r.Emergency, CrossSigned: r.CrossSigned, Excluded: r.Excluded,
	}
	missing, hold := t.Waiting(members(s, away, now), now)
	for _, m := range missing {
		out.Waiting = append(out.Waiting, client.RotationWait{Kind: kindOf(m), Name: strings.TrimPrefix(m.Name, peerPrefix), Reason: m.Lacks(t.Step().ID)})
	}
	if hold != nil {
		out.Waiting = append(out.Waiting, client.RotationWait{Kind: "hold", Reason: "until " + hold.Until.UTC().Format(time.RFC3339) + ", because " + hold.Why})
	}
	for _, reason := range describeTokenHolds(blockingTokens(s, r, now)) {
		out.Waiting = append(out.Waiting, client.RotationWait{Kind: "hold", Reason: reason})
	}
	return out
}

// firstExpiry returns the earliest-expiring leaf among the newest leaves of all connected nodes and their services.
func firstExpiry(s *state.Snapshot) (first *client.Certificate) {
	for node, lease := range state.Leases.All(s) {
		newest := map[spiffe.ID]state.Leaf{}
		for _, rec := range s.LeavesOf(node) {
			if l := rec.Value; !lease.Value.Lost && l.Signed.After(newest[l.ID].Signed) {
				newest[l.ID] = l
			}
		}
		for id, l := range newest {
			used := id.Kind == spiffe.KindNode || s.Runs(node, catalog.Name{Namespace: id.Namespace, Name: id.Name})
			if used && (first == nil || l.Expires.Before(first.Expires)) {
				first = new(certificate(node, l, false))
			}
		}
	}
	return first
}

const (
	// stuckAfter is how long a phase may wait for a member. Draining waits for connections, which may
	// last as long as their leaves.
	stuckAfter      = 10 * time.Minute
	drainStuckAfter = ca.DefaultTTL + keepExpired
	// An issuer is reported in the last quarter of its lifetime, but no more than warnBefore ahead of its expiry.
	warnBefore = 180 * 24 * time.Hour
	failBefore = 7 * 24 * time.Hour
)

// Alerts returns alerts for a stuck rotation, for join tokens that a rotation breaks, and for an issuer that expires soon.
func Alerts(s *state.Snapshot, now time.Time) (all []client.Alert) {
	t, err := Load(s)
	if err != nil {
		return nil
	}
	threshold := stuckAfter
	if t.Rotation.Phase == rotation.Draining {
		threshold = drainStuckAfter
	}
	if r := t.Rotation; r.Running() && now.Sub(r.Since) > threshold {
		if missing, _ := t.Waiting(members(s, func(string) bool { return false }, now), now); len(missing) > 0 {
			m := missing[0]
			all = append(all, client.Alert{
				ID: "rotation_stuck", Code: "rotation_stuck", Severity: client.FactWarn, Since: r.Since.Add(threshold),
				Summary: fmt.Sprintf("the root rotation is stuck in the %s phase", r.Phase),
				Cause:   fmt.Sprintf("it is waiting for %s %s: %s", kindOf(m), strings.TrimPrefix(m.Name, peerPrefix), m.Lacks(t.Step().ID)),
				Remedy:  "fix the cause, exclude the node, or abort the rotation", Command: "meshctl ca status",
			})
		}
	}
	all = append(all, tokenAlerts(s, t.Rotation, now)...)
	stored, _ := Decode(t.Signer) // on error there is nothing to check
	for i, der := range [][]byte{stored.Root.Certificate, stored.Intermediate.Certificate} {
		cert, err := x509.ParseCertificate(der)
		if err != nil || cert.NotAfter.Sub(now) > min(cert.NotAfter.Sub(cert.NotBefore)/4, warnBefore) {
			continue
		}
		what := []string{"root", "intermediate"}[i]
		alert := client.Alert{
			ID: "ca_expiring/" + what, Code: "ca_expiring", Severity: client.FactWarn,
			Summary: fmt.Sprintf("the CA's %s expires on %s, along with every certificate issued under it", what, cert.NotAfter.Format(time.DateOnly)),
			Remedy:  "replace it with meshctl ca rotate", Command: "meshctl ca drill",
		}
		if cert.NotAfter.Sub(now) < failBefore {
			alert.Severity = client.FactFail
		}
		return append(all, alert)
	}
	return all
}
