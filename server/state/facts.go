package state

import (
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
)

// The tables for the resources that intentions refer to, by name.
var (
	Labels       = namedKind("label", catalog.MinFeatureLevel, func(l intentions.Label) string { return l.Name })
	JWTProviders = namedKind("jwt-provider", catalog.MinFeatureLevel, func(p intentions.JWTProvider) string { return p.Name })
	// ProviderKeys has a record for each JWT provider with a URL.
	ProviderKeys = byName[FetchedKeys]("jwt-provider-keys")
)

// FetchedKeys is the key set fetched from a JWT provider's URL. It is written only when it changes.
type FetchedKeys struct {
	// Issuer is the issuer that the keys belong to. The keys survive a change of URL, which may be a typo.
	Issuer string       `json:"issuer"`
	Keys   []FetchedKey `json:"keys,omitempty"`
	// Error is the reason that fetches have failed since Failing.
	Error   string    `json:"error,omitempty"`
	Failing time.Time `json:"failing,omitzero"`
}

// A FetchedKey is a JWT provider's key, with the time at which the issuer stopped publishing it.
type FetchedKey struct {
	Key       jwt.Key   `json:"key"`
	Withdrawn time.Time `json:"withdrawn,omitzero"`
}

// temporaryLevel is the feature level of an intention's temporary access.
const temporaryLevel = 10

func intentionLevel(i intentions.Intention) int {
	if len(i.Temporary) > 0 {
		return temporaryLevel
	}

	return catalog.MinFeatureLevel
}

// Facts returns the data that a namespace's intentions depend on. A missing label has no services. An unreadable label is omitted, so that the
// intentions fail to compile.
func Facts(r Reader, namespace string, all ...intentions.Intention) intentions.Facts {
	facts := intentions.Facts{Labels: map[string][]string{}, Issuers: map[string]intentions.Issuer{}, Peers: peersIn(r, all)}
	if n, _ := Namespaces.Get(r, namespace); n.Value.Observe != nil {
		facts.ObserveUntil = n.Value.Observe.Until.UTC()
	}
	for _, i := range all {
		if name, ok := strings.CutPrefix(i.Source, intentions.LabelPrefix); ok {
			if services, ok := r.snapshot().aliasedServices(name); ok {
				facts.Labels[name] = services
			} else if label, _ := Labels.Get(r, name); label.Err == nil {
				facts.Labels[name] = label.Value.Services
			}
		}
		for _, name := range i.Providers() {
			if _, done := facts.Issuers[name]; !done {
				facts.Issuers[name] = JWTIssuer(r, name)
			}
		}
	}
	return facts
}

// JWTIssuer returns a JWT provider with its keys. A missing or unreadable provider has no keys.
func JWTIssuer(r Reader, name string) intentions.Issuer {
	provider, _ := JWTProviders.Get(r, name)
	var keys []jwt.Key
	if fetched, _ := ProviderKeys.Get(r, name); fetched.Value.Issuer == provider.Value.Issuer {
		for _, k := range fetched.Value.Keys {
			keys = append(keys, k.Key)
		}
	}
	return provider.Value.Resolve(keys)
}

// CompilePolicy is like Policy, but compiles the given intentions instead of the stored ones.
func (s *Snapshot) CompilePolicy(trustDomain string, destination catalog.Name, all []intentions.Intention) (*intentions.Policy, error) {
	facts := FactsOf(s, destination, all...)

	all = slices.Clip(all)
	for _, deny := range s.ExtendedDenies(trustDomain, facts, all) {
		all = append(all, deny.Intention)
	}

	return facts.Compile(trustDomain, destination, all)
}
