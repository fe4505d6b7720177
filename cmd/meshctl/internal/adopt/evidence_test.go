package adopt_test

import (
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestPreviewNamesIgnoredAndUnverifiedCallers(t *testing.T) {
	t.Parallel()
	r := newRig(t)

	unverified := callFrom(endpoint("cron", "a"))
	unverified.Connected = false

	r.edit(func() {
		r.discovery.Calls = append(r.discovery.Calls, unverified)
		r.discovery.Ignored = []client.IgnoredCall{
			{DirectCall: callFrom(endpoint("staging", "a")), Reason: client.IgnoredFailed},
			{DirectCall: callFrom(client.DirectEndpoint{}), Reason: client.IgnoredScan},
		}
	})

	r.run(0, "adopt db --to closed --dry-run",
		"allow web → db", "allow cron → db", "~allow staging", "~--keep-open", "~Would break",
		"never succeeded: staging (staging.service on a)\n",
		"look like port scans: 192.0.2.1\n",
		"couldn't tell whether their connections succeeded: cron (cron.service on a)\n")
}
