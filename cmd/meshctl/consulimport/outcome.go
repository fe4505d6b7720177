package consulimport

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
)

// The results of a Delivery, in addition to Allow, AllowWithJWT and Deny.
const (
	NoInstances = "no instances"
	Redirected  = "HTTP redirect"
	// HasUpstream lists an instance of the caller whose sidecar has an upstream. NoUpstream means that its service
	// file lacks that upstream.
	HasUpstream = "upstream"
	NoUpstream  = "no upstream"
)

// A Delivery is what happens to one share of the calls.
type Delivery struct {
	Percent float64 `json:"percent"`
	Result  string  `json:"result"`
	// Service and Instances receive the calls, if they are allowed. An instance is NODE/ID, or "new SERVICE[TRAITS]"
	// for one that could register later with those tags and metadata.
	Service   catalog.Name `json:"service,omitzero"`
	Instances []string     `json:"instances,omitempty"`
}

func (d Delivery) sameAs(other Delivery) bool {
	return d.Result == other.Result && d.Service == other.Service && slices.Equal(d.Instances, other.Instances)
}

// An Outcome is what happens to all calls of one kind.
type Outcome []Delivery

// add returns the outcome with another share of the calls, for which a service with these instances made a decision.
func (o Outcome) add(percent float64, decision string, service catalog.Name, instances []*member) Outcome {
	d := Delivery{Percent: percent, Result: decision}
	switch {
	case decision == Deny:
	case len(instances) == 0:
		d.Result = NoInstances
	default:
		d.Service, d.Instances = service, labels(instances)
	}
	if at := slices.IndexFunc(o, d.sameAs); at >= 0 {
		o[at].Percent += percent
		return o
	}
	return append(o, d)
}

// rounding is the tolerance in percentage points, because Consul rounds the weights of each nested splitter.
const rounding = 0.05

// exceeds reports whether o offers an instance more of the calls than other does.
func (o Outcome) exceeds(other Outcome) bool {
	theirs := other.shares()

	for instance, percent := range o.shares() {
		if theirs[instance] == 0 && percent > 0 || percent > theirs[instance]+rounding {
			return true
		}
	}

	return false
}

// shares returns the percentage of the calls that each instance is a candidate for.
func (o Outcome) shares() map[string]float64 {
	shares := map[string]float64{}

	for _, d := range o {
		for _, instance := range d.Instances {
			shares[instance] += d.Percent
		}
	}

	return shares
}

// within reports whether other has all of o's successful calls. It ignores why the rest fail.
func (o Outcome) within(other Outcome) bool {
	for _, d := range o {
		percent := 0.0
		if at := slices.IndexFunc(other, d.sameAs); at >= 0 {
			percent = other[at].Percent
		}
		fails := d.Result == Deny || d.Result == NoInstances
		missing := percent == 0 && d.Percent >= 0.01 // Consul's smallest weight
		if !fails && (missing || math.Abs(d.Percent-percent) > rounding) {
			return false
		}
	}
	return true
}

// describe formats the outcome. Because long lists are shortened, the instances that other lacks come first.
func (o Outcome) describe(other Outcome) string {
	shared := map[string]int{}
	for _, d := range other {
		for _, instance := range d.Instances {
			shared[instance] = 1
		}
	}
	var parts []string
	for _, d := range o {
		text := d.Result
		if len(d.Instances) > 0 {
			sharedLast := func(a, b string) int { return shared[a] - shared[b] }
			text += ": " + shortList(slices.SortedStableFunc(slices.Values(d.Instances), sharedLast))
		}
		if len(o) > 1 {
			text = fmt.Sprintf("%.4g%% %s", d.Percent, text)
		}
		parts = append(parts, text)
	}
	return strings.Join(parts, "; ")
}

// beyond describes the outcome without the instances that other also has, which come and go without a new difference.
func (o Outcome) beyond(other Outcome) string {
	shared := map[string]bool{}
	for _, d := range other {
		for _, instance := range d.Instances {
			shared[instance] = true
		}
	}
	var text strings.Builder
	for _, d := range o {
		own := slices.DeleteFunc(slices.Clone(d.Instances), func(instance string) bool { return shared[instance] })
		fmt.Fprintf(&text, "%.2f %s %s %s;", d.Percent, d.Result, d.Service, own)
	}
	return text.String()
}

func shortList(items []string) string {
	const most = 3
	return abbrev.List(items, most)
}

func labels(instances []*member) []string {
	all := map[string]bool{}
	for _, instance := range instances {
		all[instance.label] = true
	}
	return slices.Sorted(maps.Keys(all))
}

// An OutcomeDifference is an example of a call that ends differently in Consul and in the mesh.
type OutcomeDifference struct {
	Source catalog.Name `json:"source"`
	// Destination is the name that was called.
	Destination catalog.Name `json:"destination"`
	Port        string       `json:"port"`
	Request     Request      `json:"request"`
	// Down lists the services and subsets, as SUBSET.SERVICE, that have no healthy instances in this example.
	Down   []string `json:"down,omitempty"`
	Consul Outcome  `json:"consul"`
	Mesh   Outcome  `json:"mesh"`

	// evidence describes every call of this source that differs.
	evidence []string
	// unsafe is set if, for any of those calls, the mesh's outcome exceeds Consul's.
	unsafe bool
}

// Row returns the source, destination, request and both outcomes as text.
func (d OutcomeDifference) Row() []string {
	request := d.Request.String()
	if len(d.Down) > 0 {
		request += ", with " + shortList(d.Down) + " down"
	}
	return []string{d.Source.Short(), d.Destination.Short(), request, d.Consul.describe(d.Mesh), d.Mesh.describe(d.Consul)}
}
