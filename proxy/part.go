package proxy

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// ErrPart is wrapped by every error about parts that don't form a valid plan.
var ErrPart = errors.New("invalid proxy configuration parts")

// A PartKind is what a Part holds.
type PartKind string

// The kinds of part.
const (
	PartPlan     PartKind = "plan"   // position, trust domain, access log, limits; exactly one, without a name
	PartBundle   PartKind = "bundle" // the roots; exactly one, without a name
	PartListener PartKind = "listener"
	PartInbound  PartKind = "inbound"
	PartCluster  PartKind = "cluster"
	PartPolicy   PartKind = "policy"
	// PartRevoked holds the bundle's revoked keys, if any.
	PartRevoked PartKind = "revoked"
)

// Part is an independently replaceable piece of a Config. Changes are sent and stored as parts.
type Part struct {
	Kind PartKind `json:"kind"`
	// Name is unique within the kind.
	Name string `json:"name,omitempty"`
	// Hash is HashPart of the other fields.
	Hash string          `json:"hash"`
	JSON json.RawMessage `json:"json"`
}

// Key returns the part's place in a plan: kind and name.
func (p Part) Key() string { return string(p.Kind) + "/" + p.Name }

// HashPart returns what Part.Hash must be: a SHA-256 over kind, name and bytes, in unpadded base64url.
func HashPart(kind PartKind, name string, data []byte) string {
	sum := sha256.New()
	for _, field := range [][]byte{[]byte(kind), []byte(name), data} {
		sum.Write(append(strconv.AppendInt(nil, int64(len(field)), 10), ':'))
		sum.Write(field)
	}
	return base64.RawURLEncoding.EncodeToString(sum.Sum(nil))
}

// planPart is the content of the part of kind PartPlan: what belongs to the plan as a whole.
type planPart struct {
	Position    catalog.Position `json:"position"`
	TrustDomain string           `json:"trust_domain"`
	Zone        string           `json:"zone,omitempty"`
	AccessLog   string           `json:"access_log,omitempty"`
	Tracing     *Tracing         `json:"tracing,omitempty"`
	Limits      Limits           `json:"limits,omitzero"`
	Leaving     ca.Hash          `json:"leaving,omitzero"`
	Peers       []Peer           `json:"peers,omitempty"`
	Drains      []Drain          `json:"drains,omitempty"`
	Roles       *HostRoles       `json:"roles,omitempty"`

	RevokedCallers []RevokedCaller `json:"revoked_callers,omitempty"`

	StaleCallers []ca.Hash `json:"stale_callers,omitempty"`
	SwappedPorts []string  `json:"swapped_ports,omitempty"`
	RouteMetrics bool      `json:"route_metrics,omitzero"`
	// Callees holds the Traffic of each Policy.
	Callees map[catalog.Name]map[string]traffic.Callee `json:"callees,omitempty"`
	// Observing holds what each Policy only observes.
	Observing map[catalog.Name]observing `json:"observing,omitempty"`
}

// Split divides a plan into parts, sorted by key. The same plan gives the same bytes and hashes in every process, whatever the order of its
// lists. Split does not validate the plan. It returns an error if a value can't be written as JSON, or if two entries of one kind have the
// same name.
func Split(c Config) ([]Part, error) {
	parts := make([]Part, 0, 2+len(c.Listeners)+len(c.Inbounds)+len(c.Clusters)+len(c.Policies))
	var errs []error
	add := func(kind PartKind, name string, value any) {
		data, err := json.Marshal(value)
		if err != nil {
			errs = append(errs, fmt.Errorf("%w: encode %s %q: %w", ErrPart, kind, name, err))
			return
		}
		parts = append(parts, Part{Kind: kind, Name: name, Hash: HashPart(kind, name, data), JSON: data})
	}
	head := planPart{
		Position: c.Position, TrustDomain: c.TrustDomain, Zone: c.Zone, AccessLog: c.AccessLog, Limits: c.Limits,
		Callees: map[catalog.Name]map[string]traffic.Callee{}, Tracing: c.Tracing,
	}
	head.Leaving, head.Peers, head.Drains = c.Leaving, c.Peers, c.Drains
	head.StaleCallers = c.StaleCallers
	head.RevokedCallers = c.RevokedCallers
	head.SwappedPorts = c.SwappedPorts
	head.Roles = c.Roles
	head.RouteMetrics = c.RouteMetrics
	head.Observing = map[catalog.Name]observing{}
	add(PartBundle, "", c.Bundle)
	if revoked := c.Bundle.Revoked(); len(revoked) > 0 {
		add(PartRevoked, "", revoked)
	}
	for _, l := range c.Listeners {
		add(PartListener, l.Name, l)
	}
	for _, g := range c.Gateways {
		add(PartGateway, g.Spec.Ref().String(), g)
	}
	for _, e := range c.Exports {
		add(PartExport, e.Service.String(), e)
	}
	for _, in := range c.Inbounds {
		add(PartInbound, in.ServerName, in)
	}
	for _, e := range c.Egress {
		add(PartEgress, e.Name, e)
	}
	for _, cl := range c.Clusters {
		cl.Endpoints = slices.SortedFunc(slices.Values(cl.Endpoints), func(a, b Endpoint) int {
			return cmp.Or(cmp.Compare(a.Instance, b.Instance), cmp.Compare(a.ServerName, b.ServerName), cmp.Compare(a.Address, b.Address))
		})
		add(PartCluster, cl.Name, cl)
	}
	for _, p := range c.Policies {
		if len(p.Traffic) > 0 {
			head.Callees[p.Service], p.Traffic = p.Traffic, nil
		}
		if o, ok := p.takeObserving(); ok {
			head.Observing[p.Service] = o
		}
		add(PartPolicy, p.Service.String(), p)
	}
	add(PartPlan, "", head)
	SortParts(parts)
	for i := 1; i < len(parts); i++ {
		if parts[i].Key() == parts[i-1].Key() {
			errs = append(errs, fmt.Errorf("%w: duplicate part %q", ErrPart, parts[i].Key()))
		}
	}
	return parts, errors.Join(errs...)
}

// SortParts sorts parts by key, the order in which Split returns them.
func SortParts(parts []Part) {
	slices.SortFunc(parts, func(a, b Part) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), strings.Compare(a.Name, b.Name))
	})
}

// Assemble builds a plan from its parts, with lists sorted by name. The input is untrusted: a part is rejected if its hash, kind or name is
// wrong, or if it is duplicated or unparsable. Unknown fields are ignored, so that a newer agent can feed the previous release's proxy.
// Policies are the exception: an unknown member may deny something, so the policy becomes one that denies everything (see
// Policy.Unreadable). Errors wrap ErrPart. Call Validate on the result.
func Assemble(parts []Part) (Config, error) {
	var c Config
	var head planPart
	parts = slices.Clone(parts)
	SortParts(parts)
	var errs []error
	seen := map[PartKind]int{}
	for i, p := range parts {
		seen[p.Kind]++
		if i > 0 && p.Key() == parts[i-1].Key() {
			errs = append(errs, fmt.Errorf("%w: duplicate part %q", ErrPart, p.Key()))
			continue
		}
		if want := HashPart(p.Kind, p.Name, p.JSON); p.Hash != want {
			errs = append(errs, fmt.Errorf("%w: part %q declares hash %q, but its contents hash to %q", ErrPart, p.Key(), p.Hash, want))
			continue
		}
		if err := c.add(p, &head); err != nil {
			errs = append(errs, err)
		}
	}
	for _, kind := range []PartKind{PartPlan, PartBundle} {
		if seen[kind] != 1 {
			errs = append(errs, fmt.Errorf("%w: found %d parts of kind %q, expected one", ErrPart, seen[kind], kind))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return Config{}, err
	}
	c.Leaving, c.Peers, c.Drains = head.Leaving, head.Peers, head.Drains
	c.StaleCallers = head.StaleCallers
	c.RevokedCallers = head.RevokedCallers
	c.SwappedPorts = head.SwappedPorts
	c.Roles = head.Roles
	for i, p := range c.Policies {
		c.Policies[i].Traffic = head.Callees[p.Service]
		if o, ok := head.Observing[p.Service]; ok {
			c.Policies[i].Observed, c.Policies[i].Facts = o.Intentions, o.Facts
		}
	}
	return c, nil
}

// add reads one part into the plan.
func (c *Config) add(p Part, head *planPart) (err error) {
	switch p.Kind {
	case PartPlan:
		*head, err = decode(p, func(planPart) string { return "" })
		c.Position, c.TrustDomain, c.Zone, c.AccessLog, c.Limits = head.Position, head.TrustDomain, head.Zone, head.AccessLog, head.Limits
		c.Tracing = head.Tracing
		c.RouteMetrics = head.RouteMetrics
	case PartBundle:
		c.Bundle, err = decode(p, func(ca.Bundle) string { return "" })
	case PartRevoked: // sorted after the bundle
		var revoked ca.Keys
		revoked, err = decode(p, func(ca.Keys) string { return "" })
		c.Bundle = c.Bundle.Revoke(revoked...)
	case PartListener:
		err = appendPart(&c.Listeners, p, func(l Listener) string { return l.Name })
	case PartExport:
		err = appendPart(&c.Exports, p, func(e Export) string { return e.Service.String() })
	case PartInbound:
		err = appendPart(&c.Inbounds, p, func(in Inbound) string { return in.ServerName })
	case PartGateway:
		err = c.addGateway(p)
	case PartCluster:
		err = appendPart(&c.Clusters, p, func(cl Cluster) string { return cl.Name })
	case PartEgress:
		err = appendPart(&c.Egress, p, func(e catalog.Egress) string { return e.Name })
	case PartPolicy:
		var pol Policy
		pol, err = decodePolicy(p)
		c.Policies = append(c.Policies, pol)
	default:
		err = fmt.Errorf("%w: part %q has an unknown kind; this proxy may be older than its agent", ErrPart, p.Key())
	}
	return err
}

func appendPart[T any](to *[]T, p Part, name func(T) string) error {
	v, err := decode(p, name)
	*to = append(*to, v)
	return err
}

// decode reads a part's bytes, and compares the name in them with the part's name.
func decode[T any](p Part, name func(T) string) (v T, err error) {
	if err := json.Unmarshal(p.JSON, &v); err != nil {
		return v, fmt.Errorf("%w: decode part %q: %w", ErrPart, p.Key(), err)
	}
	if got := name(v); got != p.Name {
		return v, fmt.Errorf("%w: part %q contains an object named %q", ErrPart, p.Key(), got)
	}
	return v, nil
}

func decodePolicy(p Part) (Policy, error) {
	pol, err := decode(p, func(pol Policy) string { return pol.Service.String() })
	if err != nil {
		return Policy{}, err
	}
	strict := json.NewDecoder(bytes.NewReader(p.JSON))
	strict.DisallowUnknownFields()
	var again Policy
	if err := strict.Decode(&again); err != nil {
		return Policy{Service: pol.Service, Unreadable: err.Error()}, nil //nolint:nilerr // the policy keeps the error, and denies
	}
	return pol, nil
}
