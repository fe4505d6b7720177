package adopt_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
)

func TestGoingBackNamesTheCallersThatRegainAccess(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	r.run(0, "adopt db --to closed --yes")

	r.addCall(client.DirectEndpoint{})
	r.addCall(client.DirectEndpoint{Node: "a", Unit: "cron.service"})
	r.addCall(endpoint("report", "a"))
	r.edit(func() { r.before = traffic("intruder", flow.Counts{Sessions: 3, Denied: 3}) })
	r.put(client.KindIntention, `{"source": "exporter", "destination": "db", "action": "deny"}`)
	r.put(client.KindNamespace, `{"name": "lab"}`)
	r.put(client.KindIntention, `{"source": "lab/*", "destination": "*", "action": "deny"}`)

	r.input = "{kind: adoption, name: db, stage: seen}"
	r.run(0, "apply -f - --dry-run", "clients outside the mesh; callers without an intention; callers that an intention denies (exporter)")

	r.run(0, "adopt db --back", "Regains access: cron.service on a", "outside the mesh (192.0.2.1)", "~report", "~intruder", "~web")
	r.run(0, "adopt db --back", "Regains access: report", "intruder, denied now because no intention", "~exporter", "~cron", "~web")
	r.run(0, "adopt db --back", "Regains access: exporter", "matches lab/*", "~report", "~intruder", "~web")
	r.wantStage(catalog.StageSeen)
	r.run(0, "adopt db --back", "~Regains")
}
