//go:build integration

package fleet_test

import (
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	// diagnosisLimit is how long meshd may take to name a mistake, from when its tool exits.
	diagnosisLimit = 2 * time.Minute
	// healthyPeriod is how long the shop must work to count as unharmed. It also separates the mistakes.
	healthyPeriod = 45 * time.Second
	// Several mistakes in a row are a recurring outage, whose alert lasts for twice a pause of up to 330 seconds.
	resolveLimit = 12 * time.Minute
)

// A mistake changes one line of one of the example's files.
type mistake struct {
	name, file, from, to string
	// cause matches a line that points to the mistake, and not only to its symptoms.
	cause string
}

func mistakes() []mistake {
	const (
		intentions = "intentions.tf"
		gateway    = "gateway.tf"
		job        = "web.nomad.hcl"
		vms        = "group_vars/vms.yml"
		container  = "files/stock.service"
	)

	return []mistake{
		{"intention destination", intentions, `= "api"`, `= "apis"`, `apis|intention allow web api`},
		{"intention source", intentions, `= "edge"`, `= "ingress"`, `intention allow edge web`},
		{"intention methods", intentions, `["GET", "HEAD"]`, `["POST"]`, `no rule|intention allow web stock`},

		{"gateway hostname", gateway, `[var.shop_hostname]`, `["shops.example.com"]`, `shops?\.example\.com`},
		{"gateway service", gateway, `service = "web"`, `service = "wbe"`, `wbe`},
		{"gateway port", gateway, `port = 443`, `port = 4433`, `\b4433?\b`},
		{"gateway certificate", gateway, `"shop.pem"`, `"shop.crt"`, `shop\.crt`},
		{"gateway limit", gateway, `"200/s"`, `"20/m"`, `per_client|rate limit`},
		{"gateway name", gateway, `name = "edge"`, `name = "egde"`, `egde|gateway.*edge.*(deleted|not exist)`},

		{"job protocol", job, `protocol = "http"`, `protocol = "tcp"`, `tcp.*HTTP|HTTP.*tcp`},
		{"job upstream", job, `name = "stock"`, `name = "stocks"`, `stocks|no upstream for.*stock`},
		{"job upstream port", job, `= 9191`, `= 9119`, `9119`},
		{"job port", job, `port = "8080"`, `port = "8000"`, `8000|rolling back to job version`},
		{"job service", job, `name = "web"`, `name = "www"`, `www|web has no instances`},

		{"host port", vms, `port: 8081`, `port: 8018`, `8018`},
		{"host check", vms, `8081/"`, `8081/health"`, `alive.*404|/health`},
		{"host permission", vms, `services: [api, stock]`, `services: [api]`, `(may not|not allowed to) run.*stock`},
		{"host containers", vms, `containers: {}`, `container: {}`, `container: no such field`},

		{"container service", container, `service=stock`, `service=stok`, `stok`},
		{"container protocol", container, `protocol=http`, `protocol=tcp`, `tcp.*HTTP|HTTP.*tcp`},
	}
}

// TestMistakes applies each mistake under load. If it breaks the shop, the top alert or explain must name it.
func TestMistakes(t *testing.T) {
	f := deploy(t)
	f.startLoad()
	f.waitUntilHealthy()

	for _, m := range mistakes() {
		t.Run(m.name, func(t *testing.T) { f.in(t).makeMistake(m) })
	}
}

func (f *fleet) makeMistake(m mistake) {
	f.t.Helper()

	cause := regexp.MustCompile(m.cause)
	if before := f.diagnosis(); cause.MatchString(before) {
		f.t.Errorf("%q already matches before the mistake:\n%s", cause, before)
	}

	undo := f.edit(m.file, m.from, m.to)
	defer func() {
		undo()
		f.must(applyCommand(m.file))
		f.waitUntilHealthy()
	}()

	out, status := f.try(applyCommand(m.file))
	applied := time.Now()

	failure := f.visitFor(healthyPeriod)
	switch {
	case failure == nil && status == 0:
		f.t.Log("result: no call failed")
	case failure == nil && cause.MatchString(out):
		f.t.Log("result: refused")
	case failure == nil:
		f.t.Errorf("result: refused, but without %q:\n%s", cause, out)
	default:
		f.t.Logf("the tool exited with %d, and visitors get: %v", status, failure)
		f.wantDiagnosis(cause, applied)
	}
}

func (f *fleet) wantDiagnosis(cause *regexp.Regexp, applied time.Time) {
	f.t.Helper()

	var diagnosis string
	for polls := time.Tick(5 * time.Second); time.Since(applied) < diagnosisLimit; <-polls {
		diagnosis = f.diagnosis()
		if cause.MatchString(diagnosis) {
			f.t.Logf("result: named after %.0f s:\n%s", time.Since(applied).Seconds(), diagnosis)
			return
		}
	}

	all, _ := f.meshctl("alerts")
	f.t.Errorf("result: nothing matches %q after %s:\n%s\nall alerts:\n%s", cause, diagnosisLimit, diagnosis, all)
}

// applyCommand returns the command of the tool that owns a file.
func applyCommand(file string) string {
	switch filepath.Ext(file) {
	case ".tf":
		return "terraform apply -auto-approve"
	case ".hcl":
		return "nomad job run " + file
	default:
		return "ansible-playbook site.yml --limit vms"
	}
}

// diagnosis returns the top alert, and what explain says about each of the shop's calls. It omits the lines
// that explain does not mark as a problem.
func (f *fleet) diagnosis() string {
	f.t.Helper()

	// Both commands exit with 3 when they find a problem.
	alerts, _ := f.meshctl("alerts")
	report := regexp.MustCompile(`.*\n?(  .*\n?)*`).FindString(alerts)
	for _, call := range []string{"edge web", "web api", "web stock"} {
		explanation, _ := f.meshctl("explain " + call + " GET /")
		report += "\n" + explanation
	}

	passed := func(line string) bool { return strings.HasPrefix(line, " ✓") || strings.HasPrefix(line, " ·") }

	return strings.Join(slices.DeleteFunc(strings.Split(report, "\n"), passed), "\n")
}

// visitFor requests the page once per second for a period, or until a request fails.
func (f *fleet) visitFor(period time.Duration) error {
	v := f.newVisitor()
	start := time.Now()
	for ticks := time.Tick(time.Second); time.Since(start) < period; <-ticks {
		if err := v.get(); err != nil {
			return err
		}
	}

	return nil
}

// waitUntilHealthy waits until the shop has worked for a while, and no alert reports a failure.
func (f *fleet) waitUntilHealthy() {
	f.t.Helper()

	check.Within(f.t, diagnosisLimit, "the shop works", func() string {
		if err := f.visitFor(healthyPeriod); err != nil {
			return err.Error()
		}
		return ""
	})
	check.Within(f.t, resolveLimit, "the alerts resolve", func() string {
		if out, err := f.meshctl("alerts"); err != nil {
			return out
		}
		return ""
	})
}
