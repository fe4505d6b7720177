package nomadjob_test

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"

	"github.com/meshd/meshd/cmd/meshctl/nomadjob"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// inGroup returns a job with one group. A semicolon separates lines.
func inGroup(body string) string {
	return strings.ReplaceAll(`job "j" {; group "g" {;`+body+`;};};`, ";", "\n")
}

func inTask(body string) string { return inGroup(`task "t" {;` + body + `;}`) }

func inTemplate(text string) string { return inTask(fmt.Sprintf("template { data = %q }", text)) }

func withSidecar(service, proxy string) string {
	return inGroup(`service {; port = 80;` + service + `; connect {; sidecar_service {; proxy {;` + proxy + `;};};};}`)
}

func wantVerdict(t *testing.T, path, text string, outcome nomadjob.Outcome, mention string) {
	t.Helper()

	jobs := nomadjob.Parse(path, []byte(text), nomadjob.Variables{})
	got := nomadjob.Judge(jobs, nomad.Target{Datacenter: "dc1"})
	if len(got) == 0 || got[0].Outcome != outcome || !strings.Contains(fmt.Sprint(got[0].Findings), mention) {
		t.Errorf("%.400s\ngot %+v, want %s with %q", text, got, outcome, mention)
	}
}

func TestNoFalseAssurance(t *testing.T) {
	t.Parallel()

	const jsonJob = `{"ID": "j", "TaskGroups": [{"Services": [{"Connect": {"Future": %s}}]}]}`
	byDefault := inTask(`env { TRAEFIK_PROVIDERS_CONSULCATALOG_CONNECTBYDEFAULT = true }`)

	for outcome, rows := range map[nomadjob.Outcome][]struct{ job, mention string }{
		nomadjob.Unchanged: {
			{fmt.Sprintf(jsonJob, "null"), ""},
			{inTask(`meta { run = "${uuidv4()}${md5("a")}${try({}.a, format("%3d", 1))}${join(",", [{a = 1}][*].a)}" }`), ""},
			{inTemplate(`{{ range services }}{{ service (printf "%s@dc1|any" .Name) }}{{ end }}`), ""},
			{inTemplate("connectAware: false\n# db.query.consul\nif [[ -f a ]]"), ""},
			{withSidecar(`tags = ["traefik.enable=true", "traefik.consulcatalog.connect=false"]`, ""), "port 0"},
			{withSidecar(`check {; type = "tcp"; interval = "100ms";}`, ""), "check.interval"},
			{withSidecar(`check {; type = "http"; header { A = ["b"] };}`, ""), "redirect"},
			{withSidecar(`check {; type = "http"; protocol = "https";}`, ""), "doesn't verify"},
			{withSidecar("", `expose {; path { local_path_port = 9102 };}`), "Envoy's metrics"},
		},
		nomadjob.NeedsSetup: {
			{withSidecar(`tags = ["dmz.consulcatalog.connect=true"]`, ""), "connect_clients"},
			{withSidecar(`tags = ["traefik.enable=true"]`, ""), "connect_by_default"},
			{withSidecar(`tags = ["dmz.enable=true"]`, "") + byDefault, "connect_by_default"},
			{inTask(`service {; connect { native = true };}; template { data = "connectaware: true" }`), "connect_clients"},
			{inTemplate("db.service.home:5432"), "custom Consul domain"},
			{inTemplate(`{{ $q := print "db@" "dc2" }}{{ $q | service }}`), "export.list_to"},
			{inTemplate("db.virtual.dc2.consul"), "peer mesh dc2"},
			{inTemplate("db.virtual.east.peer.consul"), "peer mesh east"},
			{withSidecar("", `upstreams { datacenter = "dc2" }`), "peer mesh dc2"},
			{inTemplate("consul://localhost/app"), "consul_api.kv"},
			{inTask(`config { dns_search_domains = ["service.consul"] }`), "dns.consul"},
			{inTask(`config {; command = "consul"; args = ["lock", "a"];}`), "consul_api.kv"},
		},
		nomadjob.Unknown: {
			{fmt.Sprintf(jsonJob, "{}"), "Connect.Future"},
			{withSidecar("future {}", ""), "service.future"},
			{withSidecar("check { future = false }", ""), "check.future"},
			{withSidecar("", `dynamic "future" {; for_each = [1]; content {};}`), "proxy.future"},
			{withSidecar("connect { native = true }", ""), "more than one connect"},
			{withSidecar("", `upstreams { datacenter = "${meta.dc}" }`), "variable"},
			{withSidecar("", `local_service_address = "${meta.ip}"`), "variable"},
			{withSidecar(`tags = try(yamldecode("a"), [])`, ""), "yamldecode"},
			{inTask(`template { data = try(file("missing"), "") }`), "cannot read"},
			{withSidecar(`name = "{{ name }}"`, ""), "Jinja"},
			{"{% if a %}\n" + inTask(""), "Jinja"},
			{inTask(`env { A = "[[ .a ]]" }`), "Nomad Pack"},
			{inTemplate(`{{ service (env "QUERY") }}`), "run time"},
			{inTemplate(`{{ caRoots }}`), "caRoots"},
			{inTask(`config { command = "envconsul" }`), "envconsul"},
			{inTemplate("consul-template -config /etc/a"), "consul-template"},
			{inTemplate(`{{ plugin "a" }}`), "plugin"},
			{inTemplate("curl localhost:8500/v1/catalog/register"), "catalog/register"},
		},
		nomadjob.Unsupported: {
			{inTemplate(`{{ nodes "@dc2" }}`), "datacenter"},
			{inTemplate(`{{ service "db?peer=east" }}`), "peers"},
			{inTemplate(`{{ service "db-sidecar-proxy" }}`), "sidecar"},
			{inTemplate("db.service.east.peer.consul"), "peers"},
			{inGroup(`service { kind = "api-gateway" }`), "service.kind"},
			{withSidecar(`check {; type = "tcp"; port = 9102;}`, `config { envoy_prometheus_bind_addr = ":9102" }`), "calls Envoy"},
		},
	} {
		for _, row := range rows {
			wantVerdict(t, "a.nomad", row.job, outcome, row.mention)
		}
	}
}

func TestUnsetVariables(t *testing.T) {
	t.Parallel()

	for _, row := range []struct {
		job  string
		want nomadjob.Outcome
	}{
		{inGroup(`count = var.x`), nomadjob.Unchanged},
		{inGroup(`dynamic "volume" {; for_each = var.x; content {};}`), nomadjob.Unchanged},
		{inTask(`config { image = var.x }; resources { cpu = var.x }`), nomadjob.Unchanged},
		{inTask(`config { image = "fabiolb/fabio:${var.x}" }`), nomadjob.NeedsSetup},
		{inTask(`config { args = [var.x] }`), nomadjob.Unknown},
		{inTask(`env { count = var.x }`), nomadjob.Unknown},
		{inGroup(`dynamic "task" {; for_each = var.x; content {};}`), nomadjob.Unknown},
	} {
		wantVerdict(t, "a.nomad", "variable \"x\" {}\n"+row.job, row.want, "")
	}
}

func TestTemplatesOnDisk(t *testing.T) {
	t.Parallel()

	const content = "{{ key `a` }}\n"
	dir := t.TempDir()
	path := filepath.Join(dir, "a.nomad")
	must(t, txtar.Write(txtar.Parse([]byte("-- conf/app/a.tpl --\n"+content)), dir))

	fileset := inTask(`dynamic "template" {; for_each = fileset(".", %q); content { data = file(template.value) };}`)
	wantVerdict(t, path, fmt.Sprintf(fileset, "conf/**/*.tpl"), nomadjob.NeedsSetup, "consul_api.kv")
	wantVerdict(t, path, fmt.Sprintf(fileset, "missing/*"), nomadjob.Unknown, "no files")

	download := inTask(`artifact {; source = "https://git.test/raw/conf/app/a.tpl"; options { checksum = "sha256:%x" };}; template { source = "local/a.tpl" }`)
	wantVerdict(t, path, fmt.Sprintf(download, sha256.Sum256([]byte(content))), nomadjob.NeedsSetup, "consul_api.kv")
	wantVerdict(t, path, fmt.Sprintf(download, sha256.Sum256(nil)), nomadjob.Unknown, "not in the job")
}

func TestEveryFileIsReported(t *testing.T) {
	t.Parallel()

	dir, outside := t.TempDir(), t.TempDir()
	for _, name := range []string{"a.job", "no-extension", "a.j2", ".hidden.nomad", "README.md"} {
		must(t, os.WriteFile(filepath.Join(dir, name), []byte(inTask("")), 0o600))
	}
	must(t, os.WriteFile(filepath.Join(dir, "volume.hcl"), []byte(`type = "csi"`), 0o600))
	must(t, os.WriteFile(filepath.Join(outside, "linked.nomad"), []byte(inTask("")), 0o600))
	for name, target := range map[string]string{"more": outside, "loop": ".", "broken": "missing"} {
		must(t, os.Symlink(target, filepath.Join(dir, name)))
	}

	jobs, skipped, err := nomadjob.ReadFiles(dir, nomadjob.Variables{})
	must(t, err)

	got := map[string]string{}
	for _, verdict := range nomadjob.Judge(jobs, nomad.Target{}) {
		got[filepath.Base(verdict.Where)] = string(verdict.Outcome)
	}
	for _, file := range skipped {
		got[filepath.Base(file.Where)] = file.Reason
	}

	want := map[string]string{
		"a.job": "unchanged", "no-extension": "unchanged", "linked.nomad": "unchanged", "a.j2": "unknown", "broken": "unknown",
		".hidden.nomad": "hidden", "README.md": "documentation", "volume.hcl": "contains no job", "loop": "already read under another name",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestExpressionCost isn't parallel, because it counts the process's allocations.
func TestExpressionCost(t *testing.T) {
	const loops = `[for a in range(999) : [for b in range(999) : [for c in range(999) : 1 if false]]]`
	const long = `format("%100000s", "")`

	for expression, mention := range map[string]string{
		loops:                                         "too expensive",
		"try(" + loops + ", 1)":                       "too expensive",
		`format("%9999999999s", "")`:                  "too expensive",
		`formatlist("%9999999d", range(999))`:         "too expensive",
		`indent(9999999999, "\n")`:                    "too expensive",
		"replace(" + long + `, " ", ` + long + ")":    "too expensive",
		"jsondecode(replace(" + long + `, " ", "["))`: "too expensive",
		`"1e99999999" + 1`:                            "out of range",
		`[1]["1e99999999"]`:                           "out of range",
		`jsondecode("[1e99999999]")`:                  "out of range",
		strings.Repeat("!", 10_000) + "true":          "too many",
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		wantVerdict(t, "a.nomad", inTask("config { a = "+expression+" }"), nomadjob.Unknown, mention)
		runtime.ReadMemStats(&after)

		allocated := (after.TotalAlloc - before.TotalAlloc) >> 20
		if allocated > 512 {
			t.Errorf("%.80s allocated %d MiB", expression, allocated)
		}
	}
}
