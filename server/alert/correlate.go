package alert

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/diagnosis"
)

// A condition is something that can be wrong in the mesh. Findings refer to each other only through conditions.
type condition struct {
	Kind conditionKind `json:"kind"`
	// Of names a node or a service. Other is the second node, service or instance, if the kind has one.
	Of    string `json:"of"`
	Other string `json:"other,omitempty"`
}

// A conditionKind is replicated as a number, so add new ones at the end.
type conditionKind uint8

const (
	nodeDown         conditionKind = iota // the node's proxy carries no traffic
	nodeCutOff                            // the node can't connect to some other node
	linkBlocked                           // the node can't connect to the other
	linkSlow                              // the network delays the service's calls to the other
	serviceDown                           // instances of the service can't accept calls
	serviceGone                           // the service has no healthy instances
	serviceFlaps                          // an instance of the service keeps failing its health checks and recovering
	serviceFails                          // calls to the service fail
	serviceRejects                        // the service responds with far more 4xx than usual
	serviceSlow                           // calls to the service are slow
	serviceStalls                         // requests to the service get no response
	versionSlow                           // some instances of the service are slower than the rest
	slowVersionFails                      // those instances also have most of the service's errors
	instanceFails                         // callers have ejected the service's instance on the node
	instanceErrs                          // the service's instances on the node have been failing more calls than the rest for minutes
	rateLimited                           // the service's rate limit rejects calls
	misrouted                             // a drill, a route or a service policy breaks calls to the service
	noCertificate                         // the service has no valid certificate on the node
	cannotCall                            // the service's host can't forward its calls
	callsDenied                           // the service's calls to the other are denied
	callsOverflow                         // the service's calls to the other exceed a circuit breaker limit
	proxyOverloaded                       // a proxy refuses calls from or to the service
	callsFail                             // the service's calls to the other fail, for any reason
	callsSlow                             // the service's calls to the other are slow, for any reason
	undiagnosed                           // the finding with this ID is waiting for evidence
	proxyStarved                          // the node's proxy is short of CPU time
	notRegistered                         // the servers reject a host's instance of the service
	serverClockOff                        // the server's clock differs from the other servers'
	nodeClocksOff                         // the server's clock differs from most of its nodes'
	peerDown                              // the peering is broken
)

func is(kind conditionKind, of string) condition { return condition{Kind: kind, Of: of} }

// certainty is how much evidence a finding has.
type certainty uint8

const (
	// confirmed findings are alerts.
	confirmed certainty = iota
	// minor findings are below the thresholds. They become alerts only as the root cause of a confirmed finding.
	minor
	// pending findings are too new to judge, because their own cause may not be known yet. Their symptoms wait with them.
	pending
)

// A finding is a possible alert, with its place in the graph of causes. One without a code only connects others.
type finding struct {
	client.Alert
	certainty certainty
	// calls lists the affected edges of a problem that shows only while they have calls, and that has no signal.
	calls []edgeKey
	// explains lists the conditions that the finding accounts for.
	explains []condition
	// dueTo lists the conditions that the evidence points to, most likely first.
	dueTo []condition
	// overdue findings have lasted too long to wait for a pending cause.
	overdue bool
	// lingers is how long the evidence can outlast the problem. lastSeen, if set, is when the problem is known to have still existed.
	lingers  time.Duration
	lastSeen time.Time
	// outlives is the ID of a cause that ends when callers eject or avoid the instance, although that is still broken.
	outlives string
	// trails is the ID of a root cause that can end before the finding first shows, so that no scan sees both.
	trails string
	// lasting findings come from the evaluation over minutes.
	lasting bool
	// blamed is the part of dueTo that minutes of evidence about a dependency support.
	blamed []condition
	// signal or trend is set if the finding must stay active until the traffic shows a recovery.
	signal *signal
	trend  *checkpoint
	// failed holds the recent calls of a finding about errors.
	failed fraction
	// slowFrom is the duration from which a confirmed finding about latency counts a call as slow.
	slowFrom time.Duration
	// node is set if the problem is confined to a service's instances on that node.
	node string
	// instances is set if the problem is confined to those instances, so that it can't explain trouble at any other.
	instances []catalog.InstanceKey
	// impact is what the finding's cause must account for.
	impact impact
	// implied findings hold only if nothing else explains them. They are never listed as symptoms.
	implied bool

	// started is when the problem started, as far as is known. wasRoot is set if the finding was a root cause in the
	// last scan, and independent if it has been one for causeLag.
	started              time.Time
	wasRoot, independent bool

	// correlate sets these fields. parent is the direct cause, or nil if the finding is its own root.
	parent, root *finding
	visited      bool
}

// causeLag is how much later than its symptom a cause can seem to start, because detecting it takes time.
const causeLag = 30 * time.Second

// maxPath limits the services in a symptom's path.
const maxPath = 16

// correlate groups findings under their root causes, and returns those that are alerts. It also returns the symptoms of each root,
// including those that aren't alerts. wasSymptom reports the findings that were symptoms a moment ago. They can't be root causes yet,
// because their evidence may have outlasted their cause.
func correlate(findings []finding, wasSymptom func(*finding) bool) (alerts []client.Alert, symptoms map[string][]*finding) {
	explainedBy := map[condition][]*finding{}
	for i := range findings {
		f := &findings[i]
		f.parent, f.root, f.visited = nil, nil, false
		for _, c := range f.explains {
			explainedBy[c] = append(explainedBy[c], f)
		}
	}

	for _, rivals := range explainedBy {
		slices.SortStableFunc(rivals, func(a, b *finding) int {
			return cmp.Or(cmp.Compare(a.certainty, b.certainty), cmp.Compare(a.ID, b.ID))
		})
	}

	shown, listed := map[*finding]bool{}, map[string]bool{}
	for i, f := range findings {
		root := findings[i].resolve(explainedBy)
		if f.Code != "" && f.certainty == confirmed && root.Code != "" && (root.certainty != pending || f.overdue) && !wasSymptom(root) {
			shown[root] = true
		}
	}

	symptoms = map[string][]*finding{}
	for i, f := range findings {
		switch {
		case !shown[f.root] || f.Code == "" || listed[f.ID]:
		case f.parent == nil:
			alerts, listed[f.ID] = append(alerts, f.Alert), true
		default:
			symptoms[f.root.ID] = append(symptoms[f.root.ID], &findings[i])
			if f.certainty == confirmed && !f.implied {
				f.CausedBy, f.Path = f.root.ID, f.path()
				alerts, listed[f.ID] = append(alerts, f.Alert), true
			}
		}
	}
	return alerts, symptoms
}

// resolve links a finding to its cause, and returns its root. It skips a cause that would close a cycle, and one that leads to no alert
// unless it is worth waiting for.
func (f *finding) resolve(explainedBy map[condition][]*finding) *finding {
	if f.visited {
		return f.root // still nil in a cycle
	}
	f.visited = true

	for _, cause := range f.sufficientCauses(explainedBy) {
		if cause.resolve(explainedBy) != nil && f.accepts(cause.root) {
			f.parent, f.root = cause.finding, cause.root
			return f.root
		}
	}

	f.root = f

	return f
}

// sufficientCauses returns the finding's possible causes that are as large as its impact, most likely first. Those that
// explain only a part of it come last, and only if they add up to the whole.
func (f *finding) sufficientCauses(explainedBy map[condition][]*finding) []possibleCause {
	var whole, partial []possibleCause

	for _, c := range f.dueTo {
		if f.impact.exceedsCallers(f.Service, c, explainedBy[c]) {
			continue
		}

		for _, rival := range explainedBy[c] {
			cause := possibleCause{rival, c}
			if f.impact.explainedBy(cause) {
				whole = append(whole, cause)
				break
			}

			if f.impact.isTouchedBy(cause) {
				partial = append(partial, cause)
			}
		}
	}

	if f.impact.need == singleCause || !f.impact.explainedBy(partial...) {
		return whole
	}

	return append(whole, partial...)
}

// accepts reports whether a finding can be a symptom of a root.
func (f *finding) accepts(root *finding) bool {
	// Over minutes, a few errors or slow calls of a dependency are bound to coincide with the finding's.
	if f.lasting && !root.lasting && (root.certainty == pending || root.certainty == minor && (root.Code == "errors" || root.Code == "latency")) {
		return false
	}

	// Another service's problem can't have caused an older one, and two that have lasted side by side stay separate.
	if f.wasRoot && root.Service != f.Service && (root.started.Sub(f.started) > causeLag || f.independent && root.independent) {
		return false
	}

	return root.Code != "" || root.certainty == pending && !f.overdue
}

// path lists the services from a finding's root cause to the finding.
func (f *finding) path() string {
	var services []string
	for hop := f; hop != nil && len(services) < maxPath; hop = hop.parent {
		if hop.Service != "" && !slices.Contains(services, hop.Service) {
			services = append(services, hop.Service)
		}
	}
	if len(services) == maxPath {
		services = append(services, diagnosis.PathGap)
	}
	slices.Reverse(services)
	return strings.Join(services, diagnosis.PathArrow)
}
