package resource

import (
	"bytes"
	"encoding/json/v2"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxObserveDays limits how far in the future a namespace's observe mode may end.
	maxObserveDays = 90
	// maxProviders bounds the URLs that the leader fetches, with the headroom of fair.Admits.
	maxProviders = 256
)

func sourceLabels() Collection {
	t := byName(client.KindLabel, state.Labels, func(l intentions.Label) string { return l.Name })
	t.beforeWrite = func(tx *state.Tx, who acl.Identity, k string, l intentions.Label) ([]string, error) {
		old, _ := state.ReferrerAt(tx.Snapshot(), state.Labels.Path(k))
		for n, service := range l.Services {
			// Use Peek, because a transaction can depend on only a few records, and a label may refer to many namespaces.
			if namespace, _, ok := strings.Cut(service, "/"); ok && !slices.Contains(old.Targets, state.Target{Kind: state.TargetNamespace, Name: namespace}) {
				if err := exists(tx.Peek(), who, fmt.Sprintf("services[%d]", n), namespace); err != nil {
					return nil, err
				}
			}
		}
		return nil, nil
	}
	return t
}

func jwtProviders() Collection {
	t := byName(client.KindJWTProvider, state.JWTProviders, func(p intentions.JWTProvider) string { return p.Name })
	t.status = func(s *state.Snapshot, k string) any { return explain.ProviderStatus(s, k) }
	t.touched = func(_ *state.Snapshot, c state.Change) []string {
		if k, ok := state.ProviderKeys.Key(c); ok {
			return []string{k}
		}
		return nil
	}
	t.beforeWrite = func(tx *state.Tx, _ acl.Identity, k string, p intentions.JWTProvider) ([]string, error) {
		if p.JWKSURL == "" {
			state.ProviderKeys.Delete(tx, k)
		}
		return nil, nil
	}
	t.beforeRemove = func(tx *state.Tx, k string) error {
		state.ProviderKeys.Delete(tx, k)
		return nil
	}
	return t
}

// mayObserve checks a namespace write. Turning observe mode on or off requires the same permission as an intention for all of its services.
func mayObserve(tx *state.Tx, who acl.Identity, name string, n catalog.Namespace) ([]string, error) {
	var until time.Time
	if n.Observe != nil {
		until = n.Observe.Until.UTC()
	}
	if until.Equal(state.Facts(tx, name).ObserveUntil) {
		return nil, nil
	}
	if err := acl.Authorize(who, acl.Request{Verb: acl.Write, Resource: acl.Intention, Namespace: name, Name: "*"}); err != nil {
		return nil, err
	}
	switch left := time.Until(until); {
	case n.Observe == nil:
		return []string{fmt.Sprintf("namespace %s is no longer in observe mode: calls that match no intention are denied", name)}, nil
	case left > maxObserveDays*24*time.Hour:
		return nil, apierr.BadField("observe.until", "%s is more than %d days away: choose an earlier time, and extend it later if necessary", until.Format(time.RFC3339), maxObserveDays)
	case left <= 0:
		return []string{fmt.Sprintf("observe mode has already ended for namespace %s: calls that match no intention are denied", name)}, nil
	default:
		return []string{fmt.Sprintf("until %s, any service in the mesh can call services in namespace %s unless an intention denies the call", until.Format(time.RFC3339), name)}, nil
	}
}

// reviewIntentions checks intentions against the transaction's final state, regardless of write order.
func (t *Transaction) reviewIntentions() error {
	providers := state.JWTProviders.Len(t.tx)
	after := t.intentionsAfter()
	for n, c := range t.result.Changes {
		var err error
		switch written, isIntention := t.written[n].(*spec[intentions.Key, intentions.Intention]); {
		case isIntention && c.Change != client.ChangeUnchanged:
			old, had := state.Intentions.Get(t.tx.Snapshot(), written.key)
			err = t.checkReferences(written.key, written.value)
			if err == nil && written.key.SourceTrustDomain != "" && written.value.Expires != nil && !written.value.DeniesAll() {
				err = t.tx.RequireLevelForException(t.registry.cfg.TrustDomain, written.key, after(destinationOf(written.key)))
			}
			// An undo is meant to allow what was allowed before.
			if err == nil && had && old.Value.Mode != intentions.ModeObserve && written.value.Mode == intentions.ModeObserve && !t.undoing {
				err = t.checkSwitchToObserve(written.key, old.Value, after(destinationOf(written.key)))
			}
		case c.Change == client.ChangeCreated && c.Kind == client.KindJWTProvider:
			err = t.checkProviderShare(providers)
			providers++
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// intentionsAfter returns a function that looks up the intentions whose destinations overlap a pattern, as they are after the transaction.
func (t *Transaction) intentionsAfter() func(catalog.Name) map[intentions.Key]intentions.Intention {
	after := sync.OnceValue(func() *state.Snapshot {
		s, _ := t.tx.Draft().Apply()
		return s
	})

	return func(pattern catalog.Name) map[intentions.Key]intentions.Intention {
		all := map[intentions.Key]intentions.Intention{}
		for _, key := range after().IntentionsOverlapping(pattern) {
			rec, _ := state.Intentions.Get(t.tx.Peek(), key)
			all[key] = rec.Value
		}
		return all
	}
}

// checkReferences rejects references to nonexistent resources, because a deny with a mistyped label would have no effect.
func (t *Transaction) checkReferences(key intentions.Key, i intentions.Intention) error {
	missing := func(kind client.Kind, field, name string, have []string) error {
		e := apierr.NotFound(kind, name, readableNames(t.caller.Who, kind, have))
		e.Fields = []client.Field{{Field: field, Problem: fmt.Sprintf("intention %s refers to a %s that does not exist", key, kind)}}
		if e.Next == "" {
			e.Next = "create it first, or in the same apply"
		}
		return e
	}
	path := state.Intentions.Path(key)
	if name := key.Label(); name != "" {
		if _, ok := state.Labels.Get(t.tx, name); !ok && !hadReference(t.tx, path, state.TargetLabel, name) {
			return missing(client.KindLabel, "source", name, state.Labels.Keys(t.tx))
		}
	}
	for _, name := range i.Providers() {
		_, ok := state.JWTProviders.Get(t.tx, name)
		if !ok && !hadReference(t.tx, path, state.TargetProvider, name) {
			return missing(client.KindJWTProvider, "jwt.provider", name, state.JWTProviders.Keys(t.tx))
		}
		if ok && len(state.JWTIssuer(t.tx.Peek(), name).Keys) == 0 {
			t.result.Warnings = append(t.result.Warnings, fmt.Sprintf(
				"intention %s rejects all tokens from jwt_provider %s until the provider's keys are fetched: see meshctl get jwt_providers", key, name))
		}
	}
	return nil
}

// nameIntention describes an intention, revealing only what the caller may read.
func (t *Transaction) nameIntention(key intentions.Key) string {
	if !t.caller.may(acl.Read, acl.Intention, scopeOfIntention(key)) {
		return "an intention that you are not allowed to read"
	}
	return "intention " + key.String()
}

// checkSwitchToObserve rejects switching an enforced intention to observe mode if that could allow calls that it denies, which users
// would not expect.
func (t *Transaction) checkSwitchToObserve(key intentions.Key, old intentions.Intention, all map[intentions.Key]intentions.Intention) error {
	const instead = "keep it enforced and test the change alongside it, with observe = { … } or meshctl intention allow SRC DST --observe"
	now := t.registry.cfg.Now()
	var openers []string
	if !old.Expired(now) && (!old.AllowsAll() || !old.At(now).AllowsAll()) {
		for other, i := range all {
			if i.Mode != intentions.ModeObserve && i.At(now).Action != intentions.Deny && !i.Expired(now) && other.Rank() <= key.Rank() &&
				state.Facts(t.tx.Peek(), key.DestinationNamespace, old, i).Overlap(key, other) {
				openers = append(openers, t.nameIntention(other))
			}
		}
	}
	for _, name := range namespaceNames(t.tx) {
		if (key.DestinationNamespace == name || key.DestinationNamespace == "*") && key.SourceTrustDomain == "" && now.Before(state.Facts(t.tx.Peek(), name).ObserveUntil) {
			openers = append(openers, "observe mode in namespace "+name)
		}
	}
	if len(openers) > 0 {
		return &client.Error{
			Code: client.CodeConflict, Next: instead + "; to stop enforcing it, delete it",
			Message: fmt.Sprintf("intention %s is enforced; with mode = \"observe\", %s could allow calls that it currently denies; nothing was changed", key, slices.Max(openers)),
		}
	}
	if old.At(now).Action != intentions.Deny && !old.Expired(now) {
		t.result.Warnings = append(t.result.Warnings, fmt.Sprintf("intention %s is no longer enforced, so calls that depended on it are now denied; alternatively, %s", key, instead))
	}
	return nil
}

// Enforce switches the observed intentions that a request selects to enforced. asked is the request's parsed source and destination.
func (t *Transaction) Enforce(req client.EnforceRequest, asked intentions.Key) error {
	var chosen, others []intentions.Key
	for _, key := range t.tx.Snapshot().IntentionsOverlapping(destinationOf(asked)) {
		rec, _ := state.Intentions.Get(t.tx.Snapshot(), key)
		switch _, observed := rec.Value.Observed(); {
		case req.Source != "" && key == asked,
			req.Source == "" && observed && asked.CoversDestination(catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}):
			chosen = append(chosen, key)
		case observed && !req.Alone:
			others = append(others, key)
		}
	}
	if req.Source != "" && len(chosen) == 0 {
		return apierr.NotFound(client.KindIntention, asked.String(), nil)
	}
	for _, key := range chosen {
		if err := t.enforce(key, others); err != nil {
			return err
		}
	}
	return nil
}

// enforce enforces one intention, unless one of others, which remain in observe mode, would have taken precedence. The list of observed calls
// assumed that the other intention was enforced as well.
func (t *Transaction) enforce(key intentions.Key, others []intentions.Key) error {
	rec, _ := state.Intentions.Get(t.tx, key)
	raw := bytes.Clone(rec.Raw)
	if next, observed := writtenIntention(key, rec).Observed(); observed {
		for _, other := range others {
			facts := state.Facts(t.tx.Peek(), key.DestinationNamespace, next, intentions.Intention{Source: other.SourceString()})
			if other.Rank() >= key.Rank() && facts.Overlap(key, other) {
				return &client.Error{
					Code:    client.CodeConflict,
					Message: fmt.Sprintf("intention %s was evaluated in observe mode together with %s: enforcing it alone may affect calls that observe mode did not report; nothing was changed", key, t.nameIntention(other)),
					Next:    shell.Command("meshctl intention enforce --all %s", key.DestinationString()) + " # or retry with --alone",
				}
			}
		}
		next.Mode = ""
		raw, _ = json.Marshal(next) // it was read from JSON
	}
	r, err := t.registry.decodeStoredIntention(raw)
	if err != nil {
		return err
	}
	return t.Put(r, Precondition{})
}
