//go:build linux

package setup_test

import (
	"context"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshd/setup"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/tests/testutil/check"
)

const (
	agentFile   = "/etc/meshd/agent.hcl"
	servicesDir = "/etc/meshd/services.d"
)

// discoveryState is what the stand-in's agent reports once discovery is on.
type discoveryState struct {
	report   observation.Report
	preview  capture.Plan
	stages   localapi.AdoptionPreview
	sessions map[string]int
	// postponed counts the requests to keep a port open.
	postponed int
	// pollsWithoutRules counts down to the status that lists the captured callers.
	pollsWithoutRules int
	// editStatus, if set, changes each status that lists them.
	editStatus func(*localapi.Status)
}

// serveDiscovery adds the routes for discovery and capture to the stand-in's agent.
func (s *standIn) serveDiscovery(reply func(string, func() any)) {
	s.discovery.report.Discovering = s.has(agentFile) && strings.Contains(s.read(agentFile), "discover = true")
	if s.discovery.report.Discovering {
		s.facts["running meshd-capture.service"] = true
	}

	reply("GET /v1/discovery", func() any { return s.discovery.report })
	reply("GET /v1/agent/capture/plan", func() any { return s.discovery.preview })
	reply("GET /v1/agent/capture/sessions", func() any { return s.discovery.sessions })
	reply("POST /v1/agent/capture/adoptions", func() any { return s.discovery.stages })
	reply("POST /v1/agent/capture/postpone", func() any {
		s.discovery.postponed++
		return struct{}{}
	})
	reply("POST /v1/agent/capture/on", func() any {
		s.status.Capture = &capture.Status{Mode: capture.On}
		return s.status.Capture
	})
}

// currentStatus returns the agent's status. With discovery, the agent registers the service files.
func (s *standIn) currentStatus() any {
	status := s.status
	if !s.discovery.report.Discovering {
		return status
	}

	var callers []capture.Caller
	for _, d := range check.Must(registry.Read(s.Root + servicesDir)) {
		status.Instances = append(status.Instances, localapi.Instance{Service: d.Ref().String(), ID: d.Name})
		callers = append(callers, callerOf(d))
	}
	status.Listeners = []proxyhost.ListenerStatus{{Address: "127.0.0.1:15001", Open: true}}
	status.Registration.Current = true

	if s.discovery.pollsWithoutRules > 0 {
		s.discovery.pollsWithoutRules--
	} else if status.Capture != nil {
		status.Capture = &capture.Status{Mode: capture.On, Callers: callers}
		if s.discovery.editStatus != nil {
			s.discovery.editStatus(&status)
		}
	}
	return status
}

func callerOf(d catalog.Definition) capture.Caller {
	unit := d.Workload.ExactUnit
	match := capture.Match{Unit: unit != "", Cgroup: "/stand-in.slice/" + unit + d.Workload.Container}

	return capture.Caller{Service: d.Ref(), Match: match, Port: 15001}
}

func (s *standIn) locked(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *standIn) discover() (*setup.Plan, error) {
	return s.Join(s.t.Context(), setup.HostOptions{Discover: true}, s.token(nil))
}

func (s *standIn) accept(args ...string) (*setup.Plan, error) {
	return s.Accept(s.t.Context(), check.Must(setup.ParseChoices(args)), false)
}

func (s *standIn) remove(name string) (*setup.Plan, error) {
	return s.Remove(s.t.Context(), service(name, 0), false)
}

// newApplicationHost returns a machine that runs a job, a container and a web server, and hasn't joined.
func newApplicationHost(t *testing.T) *standIn {
	t.Helper()

	s := newStandIn(t)
	s.write("/usr/sbin/nft", "")
	s.write("/var/run/docker.sock", "")
	s.write("/etc/systemd/system/web.service", "")
	s.write(`/etc/systemd/system/backup@a\x2db.service`, "")
	s.write("/etc/systemd/system/web.service.d/override.conf", "the user's")

	s.status.NodeRecord.Services = []string{"backup", "cache", "web", "shop/*"}
	s.discovery.report.Proposals = []observation.Proposal{
		{Name: "backup", Owner: observation.Owner{Unit: `backup@a\x2db.service`}},
		{Name: "cache", Owner: observation.Owner{Container: "cache_1"}, Ports: []uint16{11211}},
		{Name: "web", Owner: observation.Owner{Unit: "web.service"}, Ports: []uint16{80, 443}, Address: netip.MustParseAddr("192.0.2.7")},
	}
	return s
}

func TestAcceptAndGoBack(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	pristine := s.snapshot()

	s.apply(s.discover())
	if s.apply(s.discover()).Changed || !strings.Contains(s.read(agentFile), "containers {}") {
		t.Errorf("the first join left something out:\n%s", s.read(agentFile))
	}
	joined := s.snapshot()

	plan, err := s.accept("cache=shop/sessions")
	s.same("after planning", joined)
	s.apply(plan, err)

	s.failAt = 1 // the reload
	_, err = check.Must(s.accept()).Apply(t.Context())
	wantError(t, err, "cannot reload systemd")

	s.apply(s.accept())
	if s.apply(s.accept("web", "cache=shop/sessions")).Changed {
		t.Error("accepting the same services again changed the machine")
	}

	var want, got []catalog.Definition
	for i, d := range check.Must(registry.Read(s.Root + servicesDir)) {
		got = append(got, d.WithDefaults())
		want = append(want, s.discovery.report.Proposals[i].Definition().WithDefaults())
	}
	want[1].Namespace, want[1].Name, want[1].ID = "shop", "sessions", "sessions"
	if diff := cmp.Diff(want, got); diff != "" || len(got) != 3 {
		t.Errorf("the agent reads %d definitions (-want +got):\n%s", len(got), diff)
	}
	if s.read(capture.UnitDropInPath("web.service")) != capture.UnitDropIn {
		t.Error("web.service has the wrong drop-in")
	}

	for _, name := range []string{"shop/sessions", "backup", "web"} {
		s.apply(s.remove(name))
		s.locked(func() {
			if (s.status.Capture == nil) != (name == "web") {
				t.Errorf("after removing %s, capture is %+v", name, s.status.Capture)
			}
		})
	}
	s.same("after removing the services", joined)

	s.apply(s.accept())
	s.apply(s.Undo(t.Context(), setup.Host, false))
	s.same("after the undo", pristine)
}

func TestDiscoverOnHostWithOwnConfiguration(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.installPackage()

	s.write(agentFile, "discover = false\n")
	_, err := s.discover()
	wantError(t, err, "conflicting line")

	s.write(agentFile, `zone = "a" # no final newline`)
	pristine := s.snapshot()
	s.apply(commands()[setup.Host](s))

	_, err = s.accept()
	wantError(t, err, "discovery is off")

	s.failAt = 1 // the reload, after all files are written
	_, err = check.Must(s.discover()).Apply(t.Context())
	wantError(t, err, "cannot reload systemd")

	s.apply(s.discover())
	s.apply(s.Undo(t.Context(), setup.Host, false))
	s.same("after the undo", pristine)
}

func TestAcceptRefusesAnUnsafeHook(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.apply(s.discover())

	s.Exec = func(ctx context.Context, tool string, args ...string) (string, error) {
		out, err := s.exec(ctx, tool, args...)
		return out + "\nRootDirectory=/srv/web", err
	}

	_, err := s.accept("web")
	wantError(t, err, "could run its own files as root")
}

func TestAcceptRefusals(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.installPackage()
	s.write(servicesDir+"/shop.draft.hcl", "# not finished")
	s.write(servicesDir+"/mine.yaml", "name: db\nport: 5432\n")

	report := &s.discovery.report
	listed := netip.MustParseAddrPort("192.0.2.9:3306")
	report.Proposals = append(report.Proposals, observation.Proposal{Name: "odd", Owner: observation.Owner{Unit: "../odd.service"}})
	report.Proposals = append(report.Proposals, observation.Proposal{Name: "gone", Owner: observation.Owner{Unit: "gone.service"}})
	report.Outbound = []observation.Outbound{{Owner: report.Proposals[0].Owner, Destination: listed}}
	report.Inbound = []observation.Inbound{{Source: listed.Addr(), Destination: netip.MustParseAddrPort("192.0.2.7:11211")}}
	s.discovery.preview.Addresses = []netip.AddrPort{listed}
	s.status.NodeRecord.Addresses = []string{"192.0.2.7"}

	s.apply(s.discover())
	before := s.snapshot()

	for arg, want := range map[string]string{
		"wbe":            "proposes backup, cache, web",
		"web=site":       "meshctl nodes allow vm site",
		"web=db":         "already has a service named db",
		"web=shop/draft": "already exists",
		"gone":           "no service named gone",
		"odd":            "invalid systemd unit",
		"backup":         "calls from backup to 192.0.2.9:3306",
		"cache":          "callers of cache on 192.0.2.9",
	} {
		_, err := s.accept(arg)
		wantError(t, err, want)
	}
	s.same("after the refusals", before)

	for _, args := range [][]string{{""}, {"web="}, {"=web"}, {"web=../x"}, {"web", "web=site"}, {"web", "cache=web"}} {
		_, err := setup.ParseChoices(args)
		wantError(t, err, "invalid argument")
	}
}

func TestAcceptHonorsAnIntention(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)

	call := localapi.Call{Caller: service("backup", 0).Name, To: netip.MustParseAddrPort("192.0.2.9:3306")}
	s.discovery.report.Outbound = []observation.Outbound{{Owner: s.discovery.report.Proposals[0].Owner, Destination: call.To}}
	s.discovery.preview.Addresses = []netip.AddrPort{call.To}
	s.discovery.stages.Calls = []localapi.CallAccess{{Call: call, Destination: service("db", 0).Name}}
	s.apply(s.discover())

	_, err := s.accept("backup")
	wantError(t, err, "meshctl intention allow backup db")

	s.locked(func() { s.discovery.report.Outbound[0].Outcome = observation.Failed })

	notes := strings.Join(check.Must(s.accept("backup")).Preview().Notes, "\n")
	if !strings.Contains(notes, "meshctl intention allow backup db") {
		t.Errorf("a caller that has never connected gets the notes %q", notes)
	}

	s.locked(func() {
		s.discovery.report.Outbound[0].Outcome, s.discovery.stages.Calls[0].Allowed = observation.Connected, true
	})
	s.apply(s.accept("backup"))
}

func TestNewInstanceOfAClosedServiceKeepsItsCallers(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)

	address := netip.MustParseAddrPort("192.0.2.7:11211")
	pool := observation.Usage{Connections: 2, Open: 2, Idle: time.Hour}
	s.discovery.report.Inbound = []observation.Inbound{{Usage: pool, Source: netip.MustParseAddr("192.0.2.9"), Destination: address}}
	s.discovery.stages.Adoptions = []catalog.Adoption{{Name: "cache", Stage: catalog.StageClosed}}
	s.apply(s.discover())

	_, err := s.accept("cache")
	wantError(t, err, "meshctl adopt cache --to closed")

	s.locked(func() {
		s.discovery.stages.Adoptions[0].Addresses = []catalog.AdoptedAddress{{Address: address.String()}}
	})

	// The pool reconnects only once the command has named it.
	postponed := 0
	s.Progress = func(line string) {
		if strings.Contains(line, "192.0.2.9 → 192.0.2.7:11211 (2 open)") {
			s.locked(func() { postponed, s.discovery.report.Inbound[0].Open = s.discovery.postponed, 0 })
		}
	}
	s.Timeout = time.Minute
	s.apply(s.accept("cache"))

	if postponed < 2 {
		t.Errorf("closing was postponed %d times while the pool was connected", postponed)
	}
}

func TestAcceptWaitsForCaptureRules(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.apply(s.discover())

	s.locked(func() { s.discovery.pollsWithoutRules = 5 })
	s.apply(s.accept("backup"))

	s.locked(func() {
		if s.discovery.pollsWithoutRules > 0 {
			t.Error("the command finished before the unit was captured")
		}
	})
}

func TestAcceptWaitsForAContainerWithoutListeners(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.discovery.preview.Callers = []capture.Caller{callerOf(s.discovery.report.Proposals[1].Definition())}
	s.apply(s.discover())

	s.locked(func() { s.discovery.pollsWithoutRules = 5 })

	notes := strings.Join(s.apply(s.accept("cache")).Notes, "\n")
	if !strings.Contains(notes, "capture is on for cache") {
		t.Errorf("the command finished before the container was captured: %s", notes)
	}
}

func TestAcceptClaimsOnlyWhatIsCaptured(t *testing.T) {
	t.Parallel()

	problem := func(p capture.Problem) func(*localapi.Status) {
		return func(s *localapi.Status) { s.Capture.Problems = []capture.Problem{p} }
	}
	cache := service("cache", 0).Name

	for want, row := range map[string]struct {
		service string
		fails   bool
		edit    func(*localapi.Status)
	}{
		"cache_1 is stopped": {"cache", false, func(s *localapi.Status) { s.Capture.Callers = nil }},
		"own network stack":  {"cache", false, problem(capture.Problem{Service: cache, Harmless: true, Text: "own network stack"})},
		"no cgroup v2":       {"cache", true, problem(capture.Problem{Service: cache, Text: "no cgroup v2"})},
		"cannot load":        {"web", false, problem(capture.Problem{Text: "cannot load"})},
		"will roll back":     {"web", true, func(s *localapi.Status) { s.Capture.Mode = capture.Unconfirmed }},
		"capture is off":     {"web", true, func(s *localapi.Status) { s.Capture = nil }},
		"not loaded":         {"web", true, func(s *localapi.Status) { s.Capture.Callers[0].Cgroup = "/other.service" }},
		"not running":        {"web", true, func(s *localapi.Status) { s.Proxies = nil }},
		"not listening":      {"web", true, func(s *localapi.Status) { s.Listeners[0].Open = false }},
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			s := newApplicationHost(t)
			s.discovery.editStatus = row.edit
			s.apply(s.discover())

			if row.fails {
				s.Timeout = 2 * time.Second
				_, err := check.Must(s.accept(row.service)).Apply(t.Context())
				wantError(t, err, want)
				return
			}

			notes := strings.Join(s.apply(s.accept(row.service)).Notes, "\n")
			if !strings.Contains(notes, want) || strings.Contains(notes, "capture is on") {
				t.Errorf("got the notes %q, want only a warning", notes)
			}
		})
	}
}

func TestRemovalProtectsCalls(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.apply(s.discover())
	s.apply(s.accept("web"))

	web := service("web", 0).Name
	database := netip.MustParseAddrPort("192.0.2.9:3306")
	s.locked(func() {
		s.discovery.report.Instances = []observation.Instance{{Service: web, Stage: catalog.StageRouted, Ports: make([]observation.Port, 1)}}
		s.discovery.report.Outbound = []observation.Outbound{{Owner: observation.Owner{Service: web}, Destination: database}}
		s.discovery.preview = capture.Plan{Status: capture.Status{Mode: capture.On}, Addresses: []netip.AddrPort{database}}
	})

	_, err := s.remove("web")
	wantError(t, err, "its stage is routed")
	_, err = s.Undo(t.Context(), setup.Host, false)
	wantError(t, err, "web calls 192.0.2.9:3306 through the mesh")

	s.locked(func() {
		s.discovery.report.Instances, s.discovery.preview.Addresses = nil, nil
		s.discovery.sessions = map[string]int{"default/web": 2}
	})

	// The sessions close only once the command waits for them.
	waited := false
	s.Progress = func(line string) {
		if strings.HasPrefix(line, "wait for open mesh sessions") {
			waited = s.has(servicesDir + "/web.hcl")
			s.locked(func() { s.discovery.sessions = nil })
		}
	}
	s.apply(s.remove("web"))
	if !waited {
		t.Error("the service was removed before its sessions closed")
	}
}

func TestRemovalKeepsEdits(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.apply(s.discover())
	joined := s.snapshot()
	s.apply(s.accept("web"))

	const file = servicesDir + "/web.hcl"
	s.write(file, strings.Replace(s.read(file), `"web"`, `"site"`, 1))
	s.apply(s.remove("web"))
	if !s.has(file) || !s.has(capture.UnitDropInPath("web.service")) {
		t.Fatal("removing the old name broke the renamed service")
	}

	_, err := s.remove("site")
	wantError(t, err, "edited by hand")

	check.NoError(t, os.Remove(s.Root+file))
	s.apply(s.remove("site"))
	s.same("after the removal", joined)
}

func TestExport(t *testing.T) {
	t.Parallel()
	s := newApplicationHost(t)
	s.apply(s.discover())
	s.write(servicesDir+"/ansible.hcl", `service "db" { port = 5432 }`)
	before := s.snapshot()

	const want = `# Merge these into this host's variables for the meshd.mesh.agent role.
		mesh_agent_settings: containers: {} discover: true
		mesh_node_name: vm
		mesh_services:
		- name: sessions port: 11211 protocol: tcp workload: container: cache_1 adoptable: true
		- name: db port: 5432`

	got := check.Must(s.Export(t.Context(), check.Must(setup.ParseChoices([]string{"cache=sessions"}))))
	if diff := cmp.Diff(strings.Fields(want), strings.Fields(got)); diff != "" {
		t.Errorf("the variables differ (-want +got):\n%s", diff)
	}
	s.same("after the export", before)
}
