package adopt

import (
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// reviewEvidence names the clients that a step disregards, and the ones that it counts without proof that they work.
func (s *step) reviewEvidence(m *mesh) {
	if s.backward() {
		return
	}

	var failed, scanners, unverified []string

	for _, call := range m.Ignored {
		switch {
		case call.Destination.Service != s.Service || call.Destination.Proposed:
		case call.Reason == client.IgnoredScan:
			scanners = append(scanners, directcall.Caller(call.DirectCall))
		default:
			failed = append(failed, directcall.Caller(call.DirectCall))
		}
	}

	for _, call := range s.calls {
		if call.before == directcall.Direct && !call.Connected && call.Open == 0 {
			unverified = append(unverified, directcall.Caller(call.DirectCall))
		}
	}

	if len(failed) > 0 {
		s.warnf("Left out, because their connections never succeeded: %s", summarize(failed))
	}
	if len(scanners) > 0 {
		s.warnf("Left out, because their connections look like port scans: %s", summarize(scanners))
	}
	if len(unverified) > 0 {
		s.warnf("Counted as callers, although their hosts couldn't tell whether their connections succeeded: %s", summarize(unverified))
	}
}
