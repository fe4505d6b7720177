package explain

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/server/state"
)

// IntentionWarnings returns the ways in which an intention is ineffective, given its current source and destination. The error is a
// *catalog.FieldError, for HTTP rules on a port declared as tcp, which is always a mistake.
func IntentionWarnings(tx *state.Tx, k intentions.Key, i intentions.Intention) (warnings []string, err error) {
	s := tx.Snapshot()
	warnings = slices.Concat(i.Warnings(), tokenWarnings(s, k, i.At(time.Now())), peerWarnings(tx, k, i))
	if rec, ok := state.Services.Get(s, catalog.Name{Namespace: k.DestinationNamespace, Name: k.Destination}); ok && rec.Err == nil {
		if err := checkProtocols(rec.Value, i); err != nil {
			return nil, err
		}
		if trial, _ := i.Observed(); i.Observe != nil {
			if err := checkProtocols(rec.Value, trial); err != nil {
				var p catalog.Problems
				p.Under("observe", err)
				return nil, p.Err()
			}
		}
		for n, phase := range i.Phases()[:len(i.Temporary)] {
			if err := checkProtocols(rec.Value, phase); err != nil {
				var p catalog.Problems
				p.Under(fmt.Sprintf("temporary[%d]", n), err)
				return nil, p.Err()
			}
		}
	}
	if i.Expired(time.Now()) {
		warnings = append(warnings, "the intention has already expired and has no effect")
	}
	return warnings, nil
}

// checkProtocols rejects HTTP conditions on ports that don't carry requests.
func checkProtocols(service catalog.Service, i intentions.Intention) error {
	for _, p := range service.WithDefaults().Ports {
		switch {
		case carriesRequests(p.Protocol) || len(i.Ports) > 0 && !slices.Contains(i.Ports, p.Name):
		case i.JWT != nil:
			return &catalog.FieldError{
				Field:   "jwt",
				Problem: fmt.Sprintf("port %s of %s is declared as %s, so JWTs can't be verified on it; list only the HTTP ports in ports", p.Name, service.Ref().Short(), p.Protocol),
			}
		case len(i.Rules) > 0:
			return &catalog.FieldError{
				Field:   "rules",
				Problem: fmt.Sprintf("port %s of %s is declared as %s, so HTTP rules can't be applied to it; use an action, or list only the HTTP ports in ports", p.Name, service.Ref().Short(), p.Protocol),
			}
		}
	}
	return nil
}

func portNames(s catalog.Service) string {
	var names []string
	for _, p := range s.Ports {
		names = append(names, p.Name)
	}
	if len(names) == 0 {
		return "none: it only makes outbound calls"
	}
	return strings.Join(names, ", ")
}

// TrafficWarnings returns the problems with a route or policy that sends a service's traffic to other services: its callers
// have no intention for those services.
func TrafficWarnings(tx *state.Tx, service catalog.Name, others []catalog.Name) []*catalog.FieldError {
	var p catalog.Problems
	warnOfRemotes(&p, tx, service)
	for _, other := range others {
		var lacking []string
		labels := labelsTo(tx, other)
		for key, rec := range tx.Snapshot().IntentionsFor(service) {
			if key.SourceTrustDomain == "" && rec.Value.At(time.Now()).Action != intentions.Deny && rec.Value.Mode != intentions.ModeObserve && !admits(tx, labels, key, other) {
				lacking = append(lacking, key.SourceString())
			}
		}
		if len(lacking) > 0 {
			const most = 10
			p.Add("", "intentions do not allow %s to call %s, so those requests will not be routed to it: %s",
				abbrev.List(lacking, most), other.Short(), AllowCommand(tx.Peek(), lacking[0], other.Short()))
		}
	}
	return catalog.FieldErrors(p.Err())
}

// patternsOf returns the destinations that cover a service, the most specific first.
func patternsOf(n catalog.Name) [][2]string {
	return [][2]string{{n.Namespace, n.Name}, {n.Namespace, "*"}, {"*", "*"}}
}

// labelsTo returns the labels that have an intention to a destination, once the transaction is committed.
func labelsTo(tx *state.Tx, to catalog.Name) (labels []intentions.Label) {
	for name, label := range state.Labels.All(tx) {
		if slices.ContainsFunc(patternsOf(to), func(d [2]string) bool {
			key := intentions.Key{DestinationNamespace: d[0], Destination: d[1], SourceNamespace: intentions.LabelPrefix, Source: name}
			_, ok := state.Intentions.Get(tx.Peek(), key)
			return ok
		}) {
			labels = append(labels, label.Value)
		}
	}
	return labels
}

// admits reports whether the most specific intention from the source of a key to a
// destination may allow something, once the transaction is committed.
func admits(tx *state.Tx, labels []intentions.Label, from intentions.Key, to catalog.Name) bool {
	sources := [][2]string{{from.SourceNamespace, from.Source}}
	for _, label := range labels {
		if slices.ContainsFunc(label.Services, func(pattern string) bool {
			return catalog.Covers(pattern, catalog.Name{Namespace: from.SourceNamespace, Name: from.Source})
		}) {
			sources = append(sources, [2]string{intentions.LabelPrefix, label.Name})
		}
	}
	sources = append(sources, [2]string{from.SourceNamespace, "*"}, [2]string{"*", "*"})
	for _, d := range patternsOf(to) {
		for _, s := range sources {
			key := intentions.Key{DestinationNamespace: d[0], Destination: d[1], SourceNamespace: s[0], Source: s[1]}
			if rec, ok := state.Intentions.Get(tx.Peek(), key); ok && rec.Value.Mode != intentions.ModeObserve {
				return rec.Value.At(time.Now()).Action != intentions.Deny
			}
		}
	}
	return false
}
