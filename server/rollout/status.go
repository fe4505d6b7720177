package rollout

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// Status returns a rollout's status as the API reports it, with its verdict and what its guards can't see.
func Status(p state.Progress, service catalog.Service) traffic.RolloutStatus {
	status := p.RolloutStatus
	status.Verdict = overallVerdict(status)

	if opaque := describeOpaquePorts(service.Ports); opaque != "" {
		status.GuardLimit = "on " + opaque + ", guards see only failed connections, not failed requests"
	}

	// An auto port forwards anything but plaintext HTTP as a connection, and a port's protocol may have changed since the rollout.
	if status.GuardLimit == "" && status.NewFigures.Connections > 0 {
		status.GuardLimit = "some calls were forwarded as TCP, where guards see only failed connections, not failed requests"
	}

	// Only a rollout that release 0.7.0 started can lack a guard for errors.
	unguarded := len(status.Guards) > 0 && !slices.ContainsFunc(status.Guards, func(v traffic.Verdict) bool { return checksErrors(v.Guard) })
	if unguarded && failing(status.NewFigures) {
		status.Verdict = client.VerdictBad

		if status.GuardLimit != "" {
			status.GuardLimit += "; "
		}
		status.GuardLimit += describeUnguardedErrors(status.OldFigures, status.NewFigures)
	}

	return status
}

// failing reports whether at least 1% of the calls failed, ignoring one or two stray failures.
func failing(figures traffic.Figures) bool {
	const strayFailures = 2

	return figures.Errors > strayFailures && 100*figures.Errors >= figures.Requests
}

func describeUnguardedErrors(old, canary traffic.Figures) string {
	return fmt.Sprintf(`%d of %d calls to the new version failed (old version: %d of %d), but the rollout has no errors guard, such as "errors<old+1%%"`,
		canary.Errors, canary.Requests, old.Errors, old.Requests)
}

// describeOpaquePorts lists the tcp and udp ports. It returns "" if there are none.
func describeOpaquePorts(ports []catalog.ServicePort) string {
	var opaque []string

	for _, port := range ports {
		if port.Protocol.Opaque() {
			opaque = append(opaque, fmt.Sprintf("%s port %q", port.Protocol, port.Name))
		}
	}

	return strings.Join(opaque, " and ")
}

func overallVerdict(status traffic.RolloutStatus) string {
	guards := map[string]int{}
	for _, guard := range status.Guards {
		guards[guard.Verdict]++
	}

	switch {
	case status.State == traffic.Returned, guards[client.VerdictBad] > 0:
		return client.VerdictBad
	case status.State == traffic.Held, len(status.Guards) == 0, guards[client.VerdictGood] < len(status.Guards):
		return client.VerdictNoEvidence
	default:
		return client.VerdictGood
	}
}

// requestsSucceeded reports whether a tally certainly includes a request with a successful response.
func requestsSucceeded(t state.Tally) bool {
	return t.Calls > t.Connections+t.Errors+t.ClientErrors+t.Abandoned
}
