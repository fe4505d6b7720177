package observe

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/catalog"
)

const (
	// liveWindow is how long a caller counts as live after its last connection.
	liveWindow = 15 * time.Minute
	// renameInterval is how long a warning keeps naming a caller while other callers are live.
	renameInterval = time.Hour
	// maxNamed is how many callers a warning names.
	maxNamed = 3
	// maxWarnings leaves room for a host's other problems in its record on the servers.
	maxWarnings = 10

	localCaller  = "this host"
	otherCallers = "other addresses"
)

// warnings turns observations into problems. Each change to a problem is a write on the servers, and remote clients must not
// control their rate. So a warning has no counters, and its short list of callers only grows until renameInterval has passed.
type warnings struct {
	ports map[uint16]*portWarning
}

// portPolicy is what makes direct calls to a port worth a warning.
type portPolicy struct {
	service catalog.Name
	stage   catalog.Stage
	closed  bool
}

type portWarning struct {
	policy portPolicy
	since  time.Time // earlier connections were made under another policy

	named   []string
	more    bool
	namedAt time.Time
}

// track updates the ports whose callers are warned about, and reports whether any is new or has a new policy.
func (w *warnings) track(h *host, now time.Time) (changed bool) {
	previous := w.ports
	w.ports = map[uint16]*portWarning{}

	for number, port := range h.ports {
		if port.directExpected || !h.discover && port.protection == nil {
			continue
		}

		policy := portPolicy{service: port.service, stage: port.stage, closed: port.closed(now)}

		state := previous[number]
		switch {
		case state == nil || state.policy.service != policy.service || state.policy.stage != policy.stage:
			state, changed = &portWarning{since: now}, true
		case state.policy.closed != policy.closed:
			changed = true // the callers of the permissive period are the ones that are now refused
		}

		state.policy = policy
		w.ports[number] = state
	}

	return changed
}

func (w *warnings) hasCallers() bool {
	for _, port := range w.ports {
		if len(port.named) > 0 || port.more {
			return true
		}
	}

	return false
}

// problems returns the warnings about callers, and then the ones about open ports.
func (w *warnings) problems(h *host, calls *history, now time.Time) []catalog.Problem {
	live := w.liveCallers(h, calls, now)

	var called, open []catalog.Problem
	for _, number := range slices.Sorted(maps.Keys(h.ports)) {
		port := h.ports[number]
		about := func(kind catalog.ProblemKind, text string) catalog.Problem {
			problem := warning(kind, fmt.Sprintf("port %d of %s %s", number, port.service.Short(), text))
			problem.Service, problem.Subject = port.service.String(), strconv.Itoa(int(number))

			return problem
		}

		callers := ""
		if state, ok := w.ports[number]; ok {
			callers = state.name(live[number], now)
		}

		switch {
		case callers != "" && port.closed(now):
			called = append(called, about("refused-callers", "refuses callers outside the mesh: they connect from "+callers))
		case callers != "" && port.protection != nil:
			deadline := port.protection.Permissive.UTC().Format(time.RFC3339)
			called = append(called, about("direct-callers",
				"has callers outside the mesh: they connect from "+callers+", and will be refused after "+deadline))
		case callers != "":
			called = append(called, about("direct-callers",
				"has callers outside the mesh: they connect from "+callers+", and intentions don't apply to them"))
		case port.protection == nil && !port.directExpected && h.isOpen(number):
			open = append(open, about(portOpen,
				"is reachable from outside the mesh: it listens on the network, and intentions don't apply to direct connections"))
		}
	}

	all := slices.Concat(called, open)
	if len(all) <= maxWarnings {
		return all
	}

	summary := fmt.Sprintf("%d more ports are open to, or called from, outside the mesh", len(all)-maxWarnings+1)

	return append(all[:maxWarnings-1], warning(portOpen, summary))
}

// portOpen is the kind of warning about a port that can be reached from outside the mesh, but has no such callers.
const portOpen catalog.ProblemKind = "port-open"

func warning(kind catalog.ProblemKind, text string) catalog.Problem {
	return catalog.Problem{
		Code: catalog.ProblemBypass, Kind: kind, Severity: catalog.SeverityWarning, Text: text,
		Advisory: kind == portOpen, // open ports are common in a healthy mesh, so only a caller raises an alert
	}
}

// liveCallers returns the current direct callers of each tracked port.
func (w *warnings) liveCallers(h *host, calls *history, now time.Time) map[uint16][]string {
	live, owners := map[uint16][]string{}, newOwners(h)

	for call, usage := range calls.calls {
		number := call.Destination.Port()

		state := w.ports[number]
		if state == nil || call.Captured || h.isExcluded(call.Source) {
			continue
		}

		last := usage.lastCall(state.policy.closed)
		if usage.open == 0 && (last.Before(state.since) || now.Sub(last) > liveWindow) {
			continue
		}

		switch {
		case call.Source.IsValid():
			live[number] = append(live[number], call.Source.String())
		case call.Inbound:
			live[number] = append(live[number], otherCallers)
		case h.isLocalBypass(call):
			if caller := owners.of(call.Caller).Service; caller != state.policy.service && !h.capturesUnseen(caller, call.Destination) {
				live[number] = append(live[number], localCaller)
			}
		}
	}

	return live
}

// lastCall returns the time of the last connection that deserves a warning, or the zero time. A closed port accepts no
// connections, so there only a recognized scan is disregarded.
func (u *usage) lastCall(closed bool) time.Time {
	if closed && !u.Scanning || u.Outcome == "" {
		return u.Last
	}

	return u.lastUsed
}

// isLocalBypass reports whether an outbound call reaches a port of this host in a way that deserves a warning.
func (h *host) isLocalBypass(c call) bool {
	address := c.Destination.Addr()

	switch {
	case !h.isLocal(address):
		return false
	case h.ports[c.Destination.Port()].protection == nil:
		return !address.IsLoopback() // such calls can't be captured, and never leave the host
	default:
		rules := h.Capture[0]
		exempt := slices.Contains(rules.Trusted, c.Caller.User) || slices.Contains(rules.ExcludedUsers, c.Caller.User)

		return c.Caller.Container != "" || !exempt
	}
}

// capturesUnseen reports whether capture redirects a service's calls to an address, as when a cluster member dials its own.
// Only discovery logs redirections, so without it such a call looks direct.
func (h *host) capturesUnseen(service catalog.Name, to netip.AddrPort) bool {
	if h.discover || len(h.Capture) == 0 {
		return false
	}

	rules := h.Capture[0]

	return (slices.Contains(rules.Instances, to) || slices.Contains(rules.Routed[service], to)) &&
		slices.ContainsFunc(rules.Callers, func(c capture.Caller) bool { return c.Service == service })
}

// name returns the text that names a port's callers, or "" if none is live.
func (p *portWarning) name(live []string, now time.Time) string {
	if len(live) == 0 || now.Sub(p.namedAt) >= renameInterval {
		p.named = slices.DeleteFunc(p.named, func(caller string) bool { return !slices.Contains(live, caller) })
		p.more, p.namedAt = false, now
	}

	slices.Sort(live)

	for _, caller := range live {
		switch {
		case slices.Contains(p.named, caller):
		case len(p.named) < maxNamed && caller != otherCallers:
			p.named = append(p.named, caller)
		default:
			p.more = true
		}
	}

	text := strings.Join(p.named, ", ")

	switch {
	case !p.more:
		return text
	case text == "":
		return "many addresses"
	default:
		return text + " and " + otherCallers
	}
}
