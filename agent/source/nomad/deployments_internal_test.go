package nomad

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// release is a stand-in for Nomad and the rest of the agent, with one new allocation whose task starts at second 0. min_healthy_time is
// 10 s, healthy_deadline 60 s and progress_deadline 120 s.
type release struct {
	t     *testing.T
	cfg   Config
	dir   statedir.Dir
	agent *Deployments
	start time.Time

	allocation allocation
	services   source.Snapshot
	admission  source.Admission
	failing    string
	outage     bool

	mu        sync.Mutex
	elapsed   time.Duration
	status    string
	group     groupProgress
	forbidden string   // the writes that the token can't make
	writes    []string // those that Nomad accepted
}

func canary() groupProgress {
	return groupProgress{AutoPromote: true, DesiredCanaries: 1, DesiredTotal: 1, PlacedAllocs: 1}
}
func rolling() groupProgress     { return groupProgress{DesiredTotal: 3, PlacedAllocs: 1} }
func singleBatch() groupProgress { return groupProgress{DesiredTotal: 1, PlacedAllocs: 1} }

func newRelease(t *testing.T, progress groupProgress) *release {
	t.Helper()
	r := &release{t: t, start: time.Now(), status: statusRunning, group: progress, failing: "500"}
	r.group.ProgressDeadline, r.group.RequireProgressBy = 2*time.Minute, r.start.Add(130*time.Second)
	r.allocation = allocation{
		ID: "12345678-9", Namespace: "default", DeploymentID: "d", DesiredStatus: "run", TaskStates: map[string]taskState{"t": {State: "running", StartedAt: r.start}},
		Job: nomad.Job{ID: "api", TaskGroups: []group{{
			Tasks: []task{{Name: "t"}}, Update: nomad.Update{HealthCheck: byChecks, MinHealthyTime: 10 * time.Second, HealthyDeadline: time.Minute, AutoRevert: true},
		}}},
	}
	r.services.Services = []source.Service{{Origin: r.allocation.origin()}}
	standIn := httptest.NewServer(r)
	t.Cleanup(standIn.Close)
	var err error
	if r.dir, err = statedir.Open(t.TempDir() + "/agent"); err != nil {
		t.Fatal(err)
	}
	r.cfg.Address = standIn.URL
	r.restart()
	return r
}

func (r *release) Snapshot() *source.Snapshot { return &r.services }
func (*release) Changed() <-chan struct{}     { return nil }

func (r *release) mesh() Mesh {
	return Mesh{
		Log: slog.New(slog.DiscardHandler), Dir: r.dir, Available: func() bool { return !r.outage },
		Admission: func(source.Service) source.Admission { return r.admission }, Failing: func(source.Service) string { return r.failing },
		Rejections: func() []Rejection { return nil },
	}
}

func (r *release) restart() {
	r.agent = NewDeployments(New(r.cfg, func() Host { return r }, Connect{}), r.mesh())
	r.agent.load(r.t.Context())
}

func (r *release) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r.mu.Lock()
	defer r.mu.Unlock()
	current := deployment{JobID: "api", JobVersion: 2, Status: r.status, TaskGroups: map[string]groupProgress{"g": r.group}}
	if req.Method == http.MethodGet && path.Base(req.URL.Path) == "versions" {
		_, _ = io.WriteString(w, `{"Versions": [{"Version": 2, "TaskGroups": [2]}, {"Version": 1, "TaskGroups": [1]}, {"Stable": true, "TaskGroups": [0]}]}`)
		return
	} else if req.Method == http.MethodGet {
		_ = json.NewEncoder(w).Encode(current)
		return
	}
	var body struct {
		Pause                                        bool
		HealthyAllocationIDs, UnhealthyAllocationIDs []string
		JobVersion, EnforcePriorVersion              int
	}
	_ = json.NewDecoder(req.Body).Decode(&body)
	write, status := "resume", statusRunning
	switch {
	case body.Pause:
		write, status = "pause", statusPaused
	case body.HealthyAllocationIDs != nil:
		write, status = "promote", r.status
	case body.UnhealthyAllocationIDs != nil:
		write, status = "fail", statusFailed
	case body.EnforcePriorVersion == 2 && body.JobVersion == 0:
		write, status = "revert", r.status
	}
	switch {
	case strings.Contains(r.forbidden, write):
		w.WriteHeader(http.StatusForbidden)
	case current.ended() && write != "revert":
		w.WriteHeader(http.StatusInternalServerError)
	default:
		r.status, r.writes = status, append(r.writes, fmt.Sprintf("%s@%.0f", write, r.elapsed.Seconds()))
	}
}

func (r *release) inNomad(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
}

// until runs one round per second, and compares the writes in that time.
func (r *release) until(second int, want string) {
	r.t.Helper()
	for r.elapsed < time.Duration(second)*time.Second {
		r.agent.watcher.allocations = []allocation{r.allocation}
		r.agent.round(r.t.Context(), r.start.Add(r.elapsed))
		r.inNomad(func() {
			if r.elapsed += time.Second; r.elapsed == 10*time.Second && r.status != statusFailed {
				if r.allocation.DeploymentStatus.Healthy = new(true); r.group.DesiredTotal == 1 && r.group.DesiredCanaries == 0 {
					r.status = statusSuccessful
				}
			}
		})
	}
	r.inNomad(func() {
		r.t.Helper()
		if got := strings.Join(r.writes, " "); got != want {
			r.t.Errorf("until second %d: got %q, want %q", second, got, want)
		}
		r.writes = nil
	})
}

func (r *release) reports(want string) {
	r.t.Helper()
	if got := r.agent.Problems(); !strings.Contains(fmt.Sprint(got), want) || want == "" && len(got) > 0 {
		r.t.Errorf("got %v, want %q", got, want)
	}
}

func TestGoodReleasesSucceed(t *testing.T) {
	t.Run("fast start, and a failure much later", func(t *testing.T) {
		r := newRelease(t, canary())
		r.until(4, "")
		r.failing = ""
		r.until(12, "")
		r.failing = "500"
		r.until(100, "")
	})
	t.Run("slow start", func(t *testing.T) {
		r := newRelease(t, canary())
		r.until(59, "pause@5")
		r.reports("is paused until allocation 12345678 is ready: 500")
		r.failing = ""
		r.until(100, "resume@59 promote@61")
		r.reports("")
	})
	t.Run("slow start in a single batch", func(t *testing.T) {
		r := newRelease(t, singleBatch())
		r.until(59, "")
		r.failing = ""
		r.until(100, "")
	})
	t.Run("brief refusal", func(t *testing.T) {
		r := newRelease(t, singleBatch())
		r.admission.Refused = "quota"
		r.until(4, "")
		r.admission.Refused, r.failing = "", ""
		r.until(100, "")
	})
	t.Run("outage during a canary", func(t *testing.T) {
		r := newRelease(t, canary())
		r.outage, r.admission.Refused = true, "stale"
		r.until(200, "pause@5")
		r.outage, r.admission.Refused = false, ""
		r.until(250, "")
		r.failing = ""
		r.until(260, "resume@250 promote@252")
	})
	t.Run("outage during a rolling update", func(t *testing.T) {
		r := newRelease(t, rolling())
		r.outage = true
		r.until(200, "pause@5 resume@71")
	})
	t.Run("restart long after the deployment", func(t *testing.T) {
		r := newRelease(t, singleBatch())
		r.failing = ""
		r.until(20, "")
		r.failing = "500"
		r.restart()
		r.until(100, "")
		r.reports("")
	})
}

func TestBadReleasesAreStopped(t *testing.T) {
	for name, progress := range map[string]groupProgress{"canary": canary(), "rolling": rolling()} {
		t.Run(name, func(t *testing.T) {
			r := newRelease(t, progress)
			r.until(100, "pause@5 fail@60")
			r.reports("failed deployment d of job api: allocation 12345678: not ready within healthy_deadline (1m0s): 500")
			r.until(700, "")
			r.reports("")
		})
	}
	t.Run("refused", func(t *testing.T) {
		r := newRelease(t, singleBatch())
		r.services = source.Snapshot{Sources: []source.Status{{Problems: []string{r.allocation.origin() + ": bad label"}}}}
		r.until(100, "fail@5")
		r.reports("bad label")
	})
	t.Run("single batch", func(t *testing.T) {
		r := newRelease(t, singleBatch())
		r.until(100, "revert@60")
		r.reports("reverted it to version 0")
	})
	t.Run("single batch without auto_revert", func(t *testing.T) {
		r := newRelease(t, singleBatch())
		r.allocation.Job.TaskGroups[0].Update.AutoRevert = false
		r.until(100, "")
		r.reports("auto_revert is not set")
	})
	t.Run("single batch without revert-job", func(t *testing.T) {
		r := newRelease(t, singleBatch())
		r.inNomad(func() { r.forbidden = "revert" })
		r.until(100, "")
		r.reports("revert it to version 0 yourself")
	})
}

func TestPausesEnd(t *testing.T) {
	t.Run("after a crash", func(t *testing.T) {
		r := newRelease(t, canary())
		r.until(50, "pause@5")
		r.restart()
		r.until(100, "")
		r.failing = ""
		r.until(120, "resume@100 promote@102")
	})
	t.Run("when the agent stops", func(t *testing.T) {
		r := newRelease(t, canary())
		r.until(20, "pause@5")
		stopped, cancel := context.WithCancel(t.Context())
		cancel()
		if err := r.agent.Run(stopped); err != nil {
			t.Error(err)
		}
		r.restart()
		r.until(30, "resume@20 pause@20")
	})
	t.Run("when the allocation stops", func(t *testing.T) {
		r := newRelease(t, canary())
		r.until(20, "pause@5")
		r.allocation.DesiredStatus = "stop"
		r.until(100, "resume@20")
		if len(r.agent.tracked) > 0 {
			t.Error("the deployment is still tracked")
		}
	})
	t.Run("when the token can't fail the deployment", func(t *testing.T) {
		r := newRelease(t, rolling())
		r.inNomad(func() { r.forbidden = "fail promote" })
		r.until(100, "pause@5 resume@60")
	})
	t.Run("except an operator's", func(t *testing.T) {
		r := newRelease(t, canary())
		r.inNomad(func() { r.status = statusPaused })
		r.until(20, "")
		r.failing = ""
		r.until(100, "")
	})
	t.Run("but another host's resume is undone", func(t *testing.T) {
		r := newRelease(t, canary())
		r.inNomad(func() { r.status = statusPaused })
		r.until(20, "")
		r.inNomad(func() { r.status = statusRunning })
		r.until(30, "pause@20")
	})
}

func TestReadOnlyToken(t *testing.T) {
	r := newRelease(t, singleBatch())
	r.failing = ""
	r.inNomad(func() { r.forbidden = "pause resume fail promote" })
	r.until(20, "")
	r.reports("apply the current nomad/agent.policy.hcl")
	r.inNomad(func() { r.forbidden = "" })
	r.until(30, "")
	r.reports("")
}

func TestRollbackTarget(t *testing.T) {
	good, bad := json.RawMessage("1"), json.RawMessage("2")
	for name, history := range map[string][]jobVersion{
		"purged":            nil,
		"replaced":          {{Version: 3}, {Version: 2, TaskGroups: bad}, {Stable: true, TaskGroups: good}},
		"no stable version": {{Version: 2, Stable: true, TaskGroups: bad}, {TaskGroups: good}},
		"itself a rollback": {{Version: 2, TaskGroups: good}, {Version: 1, Stable: true, TaskGroups: bad}, {Stable: true, TaskGroups: good}},
	} {
		if target, ok := rollbackTarget(history, 2); ok {
			t.Errorf("%s: got version %d", name, target)
		}
	}
}

func TestWhatCounts(t *testing.T) {
	const native, connect, id = "allocation 12345678 of job api", "connect", nomad.ServicePrefix + "12345678-9-t-api-http"
	sidecar := service{Name: "api", Connect: nomad.Connect{SidecarService: &nomad.SidecarService{}}}
	checked := sidecar
	checked.Checks = []nomad.Check{{}}
	upstreams, checks, meta := []catalog.Upstream{{}}, []catalog.Check{{}}, map[string]string{consul.MetaID: id}
	for name, row := range map[string]struct {
		origin, by string
		block      service
		d          catalog.Definition
		want       string
	}{
		"native":                    {origin: native, want: "refused failing"},
		"native client":             {origin: native, d: catalog.Definition{Upstreams: upstreams}, want: "refused"},
		"native client with check":  {origin: native, d: catalog.Definition{Upstreams: upstreams, Checks: checks}, want: "refused failing"},
		"task_states":               {origin: native, by: byTaskStates, want: "refused"},
		"Connect without checks":    {origin: connect, block: sidecar, want: "refused"},
		"Connect with a mesh.check": {origin: connect, block: sidecar, d: catalog.Definition{Checks: checks}, want: "refused failing"},
		"Connect with checks":       {origin: connect, block: checked, d: catalog.Definition{Checks: checks}, want: "refused"},
		"Consul":                    {block: service{Name: "API"}, d: catalog.Definition{Name: "api", Meta: meta}, want: "refused"},
		"forged ID":                 {block: service{Name: "api"}, d: catalog.Definition{Name: "other", Meta: meta}},
		"forged ID and name":        {block: service{Name: "api"}, d: catalog.Definition{Name: "api", Namespace: "other", Meta: meta}},
	} {
		r := newRelease(t, canary())
		r.admission.Refused, r.failing = "refused", "failing"
		g := &r.allocation.Job.TaskGroups[0]
		if g.Services = []service{row.block}; row.by != "" {
			g.Update.HealthCheck = row.by
		}
		services := &source.Snapshot{Services: []source.Service{{Origin: row.origin, Definition: row.d}}}
		o, member := r.mesh().observe(r.allocation, services, []Proxy{{ID: r.allocation.serviceID(sidecar), Allocation: r.allocation.ID, Origin: connect}})
		if got := strings.TrimSpace(o.refused + " " + o.unready); got != row.want || member != (row.want != "") {
			t.Errorf("%s: got %q, %t", name, got, member)
		}
	}
}

func TestRejectedRegistrations(t *testing.T) {
	const own = "12345678-9"
	instance := source.Service{Definition: catalog.Definition{Name: "api", Meta: map[string]string{consul.MetaID: nomad.ServicePrefix + own}}}
	for name, row := range map[string]struct {
		allocation, service, provider string
		instances                     []source.Service
		counts                        bool
	}{
		"no instance":      {allocation: own, service: "api", counts: true},
		"has an instance":  {allocation: own, service: "api", instances: []source.Service{instance}},
		"other allocation": {allocation: "87654321-9", service: "api"},
		"other service":    {allocation: own, service: "web"},
		"Nomad's provider": {allocation: own, service: "api", provider: "nomad"},
	} {
		r := newRelease(t, canary())
		r.allocation.Job.TaskGroups[0].Services = []service{{Name: "api", Provider: row.provider}}
		m := r.mesh()
		m.Rejections = func() []Rejection {
			return []Rejection{{row.allocation, consul.Name(catalog.DefaultNamespace, row.service), "denied"}}
		}
		o, member := m.observe(r.allocation, &source.Snapshot{Services: row.instances}, nil)
		if strings.HasSuffix(o.refused, "api: denied") != row.counts || member != (row.counts || row.instances != nil) {
			t.Errorf("%s: got %q, %t", name, o.refused, member)
		}
	}
}
