package adopt_test

import (
	"strings"
	"testing"
)

func TestPreviewNamesHostsThatAcceptFirst(t *testing.T) {
	r := newRig(t)
	r.run(0, "adopt db --to seen --yes")

	for mode, reason := range map[string]string{"unprivileged": "CAP_NET_RAW", "unavailable": "cannot hold"} {
		r.edit(func() { r.discovery.Hosts[0].Connect = mode })
		r.run(0, "adopt db --to routed --dry-run", "On a, connect() succeeds even if db is down", reason)
	}

	r.edit(func() { r.discovery.Hosts[0].Connect = "held" })

	if output := r.run(0, "adopt db --to routed --dry-run -o json"); strings.Contains(string(output), "connect()") {
		t.Errorf("the preview warns about a host that holds connections:\n%s", output)
	}
}

func TestPreviewStatesTheRoundTripsOfConnecting(t *testing.T) {
	r := newRig(t)
	r.run(0, "adopt db --to seen --yes")
	r.run(0, "adopt db --to routed --dry-run", "one round trip if the proxies have an idle link, and three otherwise")
}
