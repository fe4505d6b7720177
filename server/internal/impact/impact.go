// Package impact computes what a change would do to calls: which live callers it cuts, who gains access, and which protections it
// removes. It compares the states before and after the change. DESIGN.md explains the steps.
package impact

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/flowhistory"
	"github.com/meshd/meshd/server/state"
)

const (
	// maxGains keeps a large apply of allows from crowding out the other findings.
	maxGains = 50
	// maxNamed limits the names in one sentence.
	maxNamed = 3
)

// A Request is a change to analyze, with everything that the analysis needs. All fields are required.
type Request struct {
	Draft       state.Draft
	TrustDomain string
	Now         time.Time
	// Who is the reader of the result.
	Who acl.Identity

	Flows *flowhistory.Memory
	// Discover returns the calls outside the mesh that Who may see.
	Discover func(context.Context) (client.Discovery, error)
	// HostWait limits the time for querying hosts.
	HostWait time.Duration
}

type analysis struct {
	Request

	before, after *state.Snapshot
	scope         scope
	policies      policyCache

	// losses holds one finding for each caller and destination.
	losses     map[string]client.Finding
	others     []client.Finding
	incomplete []string
}

// Analyze returns the effect of a change. It queries no host unless the change can cut a call. If ctx ends, the result is incomplete.
func Analyze(ctx context.Context, req Request) client.Effect {
	a := &analysis{Request: req, before: req.Draft.Base, scope: newScope(), policies: policyCache{}, losses: map[string]client.Finding{}}

	var changes []state.Change
	a.after, changes = req.Draft.Apply()
	changes = append(changes, a.withdrawInstances(changes)...)

	analyzers := slices.Collect(maps.Values(analyzers()))
	for _, change := range changes {
		for _, analyze := range analyzers {
			analyze(a, change)
		}
	}

	a.includeRouteTargets()
	a.checkCalls(ctx)

	return a.effect()
}

// checkCalls queries the hosts for the calls in scope, and checks each of them.
func (a *analysis) checkCalls(ctx context.Context) {
	hosts, cancel := context.WithTimeout(ctx, a.HostWait)
	defer cancel()

	var (
		discovery    client.Discovery
		discoveryErr error
		pending      sync.WaitGroup
	)

	direct := a.affectsDirectCalls()
	if direct {
		pending.Go(func() { discovery, discoveryErr = a.Discover(hosts) })
	}

	if len(a.scope.destinations) > 0 {
		a.checkMeshCalls(ctx, a.liveCalls(hosts))
	}

	pending.Wait()

	switch {
	case discoveryErr != nil:
		a.doubt("the hosts did not report their direct connections in time")
	case direct:
		a.checkDirectCalls(discovery)
	}
}

// liveCalls returns the calls in scope that the reader may see. As in the traffic history, that takes read access to either side.
func (a *analysis) liveCalls(ctx context.Context) []flowhistory.LivePair {
	hidden := func(pattern catalog.Name) bool { return !a.may(acl.Read, acl.Service, pattern) }
	if slices.ContainsFunc(slices.Collect(maps.Keys(a.scope.destinations)), hidden) {
		a.doubt("it omits calls between services that you may not read")
	}

	pairs, coverage, err := a.Flows.Live(ctx, a.reader().WithPeerCalls(a.before, a.TrustDomain), a.scope.destinations.filter(), a.scope.destinations.services())

	switch {
	case err != nil:
		a.doubt("the hosts did not report their newest calls and open sessions in time")
	case len(coverage.Silent) > 0:
		a.doubt("some hosts did not report their newest calls and open sessions (%s)", abbrev.List(slices.Compact(coverage.Silent), maxNamed))
	}

	return pairs
}

func (a *analysis) reader() flowhistory.Reader {
	return flowhistory.Reader{
		Node: func(node string) bool { return a.may(acl.Read, acl.Node, catalog.Name{Name: node}) },
		Call: func(call *flow.Call) bool {
			return a.may(acl.Read, acl.Service, a.local(call.Destination)) || a.may(acl.Read, acl.Service, a.local(call.Source))
		},
	}
}

func (a *analysis) may(verb acl.Verb, resource acl.Resource, name catalog.Name) bool {
	return acl.May(a.Who, acl.Request{Verb: verb, Resource: resource, Namespace: name.Namespace, Name: name.Name})
}

// local returns the name of a service in this mesh. For any other identity it returns the zero name, which only mesh-wide
// permissions cover.
func (a *analysis) local(id spiffe.ID) catalog.Name {
	if id.TrustDomain != a.TrustDomain {
		return catalog.Name{}
	}

	return flow.Service(id)
}

func (a *analysis) identity(service catalog.Name) spiffe.ID {
	return spiffe.Service(a.TrustDomain, service.Namespace, service.Name)
}

// name returns an identity as users write it.
func (a *analysis) name(id spiffe.ID) string {
	return cmp.Or(state.NameAtPeer(a.before, id), state.NameAtPeer(a.after, id), flow.Short(id, a.TrustDomain))
}

// doubt records a reason why findings may be missing.
func (a *analysis) doubt(format string, args ...any) {
	a.incomplete = append(a.incomplete, "the list of affected callers is incomplete: "+fmt.Sprintf(format, args...))
}

// unprotected records that a destination loses a protection. The text completes "this change".
func (a *analysis) unprotected(destination, format string, args ...any) {
	a.others = append(a.others, client.Finding{
		Type: client.FindingUnprotected, Destination: destination, Text: "this change " + fmt.Sprintf(format, args...),
	})
}

// gain records that a source gains access. The text completes "this change".
func (a *analysis) gain(source, destination, format string, args ...any) {
	a.others = append(a.others, client.Finding{
		Type: client.FindingGain, Source: source, Destination: destination, Text: "this change " + fmt.Sprintf(format, args...),
	})
}

// effect sorts the findings by severity, and limits their number.
func (a *analysis) effect() client.Effect {
	severity := []client.FindingType{client.FindingCut, client.FindingMayCut, client.FindingUnprotected, client.FindingGain}

	findings := slices.AppendSeq(a.others, maps.Values(a.losses))
	slices.SortFunc(findings, func(x, y client.Finding) int {
		return cmp.Or(
			cmp.Compare(slices.Index(severity, x.Type), slices.Index(severity, y.Type)),
			cmp.Compare(y.Open, x.Open),
			cmp.Compare(x.Text, y.Text),
		)
	})
	findings = slices.CompactFunc(findings, func(x, y client.Finding) bool { return x.Text == y.Text })

	var gains []client.Finding
	if first := slices.IndexFunc(findings, func(f client.Finding) bool { return f.Type == client.FindingGain }); first >= 0 {
		findings, gains = findings[:first], findings[first:]
	}

	omitted := max(len(findings)-client.MaxFindings, 0)
	findings = findings[:len(findings)-omitted]

	if room := min(maxGains, client.MaxFindings-len(findings)); len(gains) > room {
		rest := client.Finding{Type: client.FindingGain, Text: fmt.Sprintf("this change gives access to %d more callers", len(gains)-room+1)}
		if gains = gains[:room]; room > 0 {
			gains[room-1] = rest
		}
	}

	slices.Sort(a.incomplete)

	return client.Effect{Findings: slices.Concat(findings, gains), Omitted: omitted, Incomplete: slices.Compact(a.incomplete)}
}
