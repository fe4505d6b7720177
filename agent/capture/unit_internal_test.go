package capture

import (
	"runtime"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

func TestUnitSettings(t *testing.T) {
	const (
		hook    = "ExecStartPre={ path=meshctl ; argv[]=meshctl capture hook ; ignore_errors=yes ; code=exited ; status=0 }\n"
		own     = "ExecStartPre={ path=/bin/false ; argv[]=/bin/false ; code=exited ; status=1 }\n"
		regular = "/system.slice/web.service"
	)

	for _, tc := range []struct{ shown, cgroup, problem string }{
		{own + hook + own, regular, ""},
		{hook + `Slice=a-b\x2dc.slice`, `/a.slice/a-b\x2dc.slice/web.service`, ""},
		{hook + "Slice=-.slice", "/web.service", ""},
		{hook + "Slice=memory.slice", "/_memory.slice/web.service", ""},
		{hook + "Slice=next.slice\nControlGroup=" + regular, regular, ""},
		{own, regular, "lacks meshd's drop-in"},
		{strings.Replace(hook, "status=0", "status=2", 1), regular, "failed to run"},
		{hook + "RootDirectory=/srv", regular, "root directory"},
		{hook + "RootDirectory=/srv\nRootDirectoryStartOnly=yes", regular, ""},
		{"RootImage=/srv/web.raw", regular, "root directory"},
		{hook + "ExecSearchPath=/srv/bin", regular, "ExecSearchPath"},
		{hook + "BindPaths=/a:/b:rbind /srv:/usr/local:rbind", regular, "bind mount"},
		{hook + "BindReadOnlyPaths=/srv:/bin", regular, "bind mount"},
		{hook + "BindReadOnlyPaths=-/usr:/usr:rbind /srv:/usr/share:rbind", regular, ""},
		{hook + "PrivateNetwork=yes", regular, "network namespace"},
		{hook + "Id=nginx.service", regular, "alias"},
		{"LoadState=not-found", regular, "not known"},
	} {
		got := parseUnitSettings("web.service", "Id=web.service\nLoadState=loaded\n"+tc.shown)
		problem := got.unusable + got.hookProblem

		if got.cgroup != tc.cgroup || !strings.Contains(problem, tc.problem) || (problem == "") != (tc.problem == "") {
			t.Errorf("%s\ngot %+v, want cgroup %s and problem %q", tc.shown, got, tc.cgroup, tc.problem)
		}
	}
}

func TestDynamicHookNeedsAFixedEnvironment(t *testing.T) {
	for shown, risky := range map[string]bool{
		"EnvironmentFiles=/srv/.env (ignore_errors=no)": true,
		"Environment=A=b LD_LIBRARY_PATH=/srv/lib":      true,
		"Environment=BUILD_ID=1":                        false,
	} {
		risk := hookRisk(ParseUnitProperties(shown), []string{"/usr/bin/env"}) // a dynamic ELF program on Linux
		if (risk != "") != (risky && runtime.GOOS == "linux") {
			t.Errorf("%s: the risk is %q", shown, risk)
		}
	}
}

func TestConflicts(t *testing.T) {
	for _, tc := range []struct {
		web, jobs catalog.Workload
		warnings  int
	}{
		{catalog.Workload{User: "2001"}, catalog.Workload{User: "2001", Unit: "jobs.service"}, 1},
		{catalog.Workload{User: "elsewhere"}, catalog.Workload{User: "elsewhere"}, 1},
		{catalog.Workload{ExactUnit: "a.service"}, catalog.Workload{ExactUnit: "a.service"}, 1},
		{catalog.Workload{User: "2001"}, catalog.Workload{ExactUnit: "jobs.service"}, 0},
		{catalog.Workload{User: "2001"}, catalog.Workload{User: "2001", Container: "jobs"}, 0},
		{catalog.Workload{User: "2001"}, catalog.Workload{User: "2002"}, 0},
		{catalog.Workload{}, catalog.Workload{}, 0},
	} {
		var conflicts Conflicts
		var got []string

		web := catalog.Definition{Name: "web", Workload: tc.web}
		for _, d := range []catalog.Definition{web, web, {Name: "jobs", Workload: tc.jobs}} {
			got = append(got, conflicts.Add(t.Context(), d)...)
		}

		if len(got) != tc.warnings {
			t.Errorf("%+v and %+v: got %q, want %d warnings", tc.web, tc.jobs, got, tc.warnings)
		}
	}
}

func TestUnitsAreOrderedAfterTheProxyWithoutACycle(t *testing.T) {
	const regular = "DefaultDependencies=yes\n"

	for shown, want := range map[string]bool{
		regular + "After=basic.target\nBefore=shutdown.target multi-user.target": true,
		regular + "After=network.target\nBefore=worker.service":                  true,
		regular + "After=network-online.target\nBefore=worker.service":           true,
		regular + "After=network.target\nBefore=mesh-proxy.service":              false,
		regular + "After=basic.target\nBefore=network.target":                    false,
		regular + "After=basic.target\nBefore=networking.service":                false,
		"DefaultDependencies=no\nAfter=network.target":                           false,
		"": false,
	} {
		if got := strings.Contains(UnitDropInFor(shown), "After=mesh-proxy.service"); got != want {
			t.Errorf("%q: ordered after the proxy = %t, want %t", shown, got, want)
		}
	}
}
