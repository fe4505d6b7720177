//go:build integration

package fleet_test

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/tests/testutil/check"
)

// secondWeek follows the rest of the guide, which ends by uninstalling the deployment.
func (f *fleet) secondWeek() {
	f.t.Helper()

	start := time.Now()
	f.withoutLoss(func() {
		for _, heading := range []string{"Move a service to Nomad", "Rename a service", "Remove a host"} {
			f.follow(heading)
			f.wantNoIncidents(start, heading)
		}

		// By then, the old service and the host's lease have expired, and the leader has scanned again.
		time.Sleep(shape.EmptyGrace)
		f.wantNoIncidents(start, "the changes")
	})
	f.wantUninstalled("vm-2")

	f.t.Run("harmful removals are refused", func(t *testing.T) {
		f := f.in(t)
		f.withoutLoss(func() {
			const uninstall = "ansible-playbook uninstall.yml"
			f.wantRefusal(uninstall, "srv-1 is a server")
			f.wantRefusal(uninstall+" --limit vm-1", "No remaining host has a healthy instance of stock")
			f.wantRefusal(uninstall+" --limit srv-1 -e mesh_uninstall_all=true", "must include every server")
			f.wantRefusal(uninstall+" -e mesh_uninstall_all=true", "Nomad jobs on nomad-1 still use the mesh")
		})
	})
	f.t.Run("losing a service still alerts", func(t *testing.T) { f.in(t).wantAlertForLostService() })

	f.follow("Uninstall")
	for name := range f.hosts {
		f.wantUninstalled(name)
	}
	f.wantPlainNomad()

	again := f.must("ansible-playbook uninstall.yml -e mesh_uninstall_all=true")
	if regexp.MustCompile(`changed=[1-9]|still refer to meshd`).MatchString(again) {
		f.t.Errorf("the second uninstall found something:\n%s", again)
	}
}

// wantNoIncidents checks that no alert has started since a time, including any that has already resolved.
func (f *fleet) wantNoIncidents(since time.Time, after string) {
	f.t.Helper()

	var alerts []client.Alert
	active, _ := f.meshctl("alerts -o json 2>/dev/null") // its exit status reflects the alerts
	check.NoError(f.t, json.Unmarshal([]byte(active), &alerts))
	for _, alert := range alerts {
		if alert.Since.After(since) {
			f.t.Errorf("after %q: an alert is active: %+v", after, alert)
		}
	}

	var incidents []client.Incident
	history := f.hosts["srv-1"].Must("meshctl alerts history -o json 2>/dev/null")
	check.NoError(f.t, json.Unmarshal([]byte(history), &incidents))
	for _, incident := range incidents {
		if incident.Start.After(since) {
			f.t.Errorf("after %q: an incident started at %s: %+v", after, incident.Start, incident.Cause.Alert)
		}
	}
}

// wantAlertForLostService stops the last container of stock. That deregisters it, as retiring the service would.
func (f *fleet) wantAlertForLostService() {
	f.t.Helper()

	f.startLoad()
	f.hosts["vm-1"].Must("systemctl stop stock")

	check.Within(f.t, 2*time.Minute, "an alert names stock", func() string {
		if out, err := f.meshctl("alerts"); !strings.Contains(out, "service stock has no instances") {
			return fmt.Sprintf("%v: %s", err, out)
		}
		return ""
	})
}

// wantUninstalled checks that a machine has none of meshd's files, processes, units, firewall rules or images.
func (f *fleet) wantUninstalled(name string) {
	f.t.Helper()

	const leftovers = `exec 2>/dev/null
find /etc /run /usr/bin /usr/lib/meshd /var/lib /var/log /var/cache -maxdepth 4 -name '*meshd*' -o -name 'mesh-proxy*'
pgrep -l '^mesh'
systemctl list-units --no-legend 'mesh*'
nft list tables | grep mesh
systemctl is-active --quiet docker && docker images | grep mesh
true`
	if out := f.hosts[name].Must(leftovers); out != "" {
		f.t.Errorf("%s still has:\n%s", name, out)
	}
}

// wantPlainNomad checks that the running Nomad client has none of meshd's settings, and no longer detects Consul.
func (f *fleet) wantPlainNomad() {
	f.t.Helper()

	const readPath = "grep -az ^PATH= /proc/$(systemctl show --value --property MainPID nomad)/environ"
	path := f.hosts["nomad-1"].Must(readPath)
	stale := regexp.MustCompile(`.{0,40}(meshd|consul\.version).{0,40}`)

	check.Within(f.t, check.Timeout, "Nomad runs without meshd", func() string {
		out, status := f.try("nomad agent-info -json && nomad node status -self -verbose")
		if status != 0 || !strings.Contains(out, "CNIPath") {
			return "cannot read Nomad's settings: " + out
		}
		return stale.FindString(path + out)
	})
}
