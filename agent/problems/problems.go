// Package problems detects problems on a host, such as a port conflict, a hung proxy or a full disk,
// and reports persistent ones to the servers.
package problems

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// problemInterval is how often the agent checks the host for problems while it has any, or while it is changing.
	problemInterval = time.Second
	// problemAge is how long a problem must last before it is reported, so that a proxy restart doesn't cause a write on the servers.
	problemAge = 3 * time.Second
	// diskInterval is how often the agent tests whether it can save its state, by writing a file the size of a certificate.
	diskInterval = 30 * time.Second
	diskFile     = "disk.test"
	diskBytes    = 4 << 10
	// reachInterval is how often the agent asks the proxies which instances they have ejected.
	reachInterval = 10 * time.Second
)

// View is the agent's stream from the servers; see view.View.
type View interface {
	Snapshot() *view.Snapshot
	Status() view.Status
	Age() (time.Duration, bool)
	HasReportedProxy() bool
	ReportProblems([]byte)
}

// Proxies are the proxies that are attached to the agent; see feed.Server.
type Proxies interface {
	Status() []feed.ProxyStatus
	OldProcessProblems() []catalog.Problem
	TurnedAway() (uid uint32, at time.Time)
}

// Planner provides the result of building the proxy configuration; see proxyhost.Manager.
type Planner interface {
	State() proxyhost.State
	Listeners() []proxyhost.ListenerStatus
}

// Config configures a Reporter. Its functions are called without a lock held.
type Config struct {
	Log *slog.Logger
	// Dir is the data directory, which is tested for writes.
	Dir statedir.Dir
	// These agent.hcl settings appear in problem descriptions.
	DataDir, ServicesDir, ProxyProgram, ProxyUser string
	// These sockets are reported if they disappear. WorkloadSocket is empty without a Workload API.
	APISocket, ProxySocket, WorkloadSocket string
	// MaxTopics is how many topics a server accepts.
	MaxTopics int

	View    View
	Proxies Proxies
	Planner Planner
	// Ask returns the responses of all proxies to a query.
	Ask          func(context.Context, flow.Query) ([]flow.Answer, error)
	Definitions  func() []catalog.Definition
	Registration func() registry.SyncStatus
	FaultyLeaves func() []leaf.Status
	// Others return the problems that other parts of the agent detect.
	Others []func() []catalog.Problem
	// Triggers signal changes that may cause a problem. Problems with other causes are found within changes.IdleInterval.
	Triggers []changes.Source
}

// Reporter watches a host for problems. It is safe for concurrent use.
type Reporter struct {
	cfg         Config
	unanswered  atomic.Pointer[time.Time] // when an unresponsive proxy was queried; nil if all respond
	probeFailed changes.Signal            // a probe of the disk or the proxies found something

	mu          sync.Mutex
	reported    []catalog.Problem
	diskError   string          // why the state can't be saved
	unreachable []flow.Endpoint // what the proxies can't connect to
}

// New returns a Reporter that has reported nothing yet.
func New(cfg Config) *Reporter { return &Reporter{cfg: cfg} }

// Run probes the disk and the proxies, and reports persistent problems, until ctx ends.
func (r *Reporter) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return changes.Every(diskInterval, r.testDisk)(ctx) })
	g.Go(func() error { return changes.Poll(reachInterval, r.findUnreachable)(ctx) })
	g.Go(func() error { return r.watchProblems(ctx) })
	return g.Wait()
}

// watchProblems reports the host's problems until ctx is done.
func (r *Reporter) watchProblems(ctx context.Context) error {
	triggers := append(slices.Clone(r.cfg.Triggers), r.probeFailed.Next)
	return changes.PollWhile(problemInterval, changes.IdleInterval, r.reportProblems(), triggers...)(ctx)
}

// Reported returns the problems that were last sent to the servers.
func (r *Reporter) Reported() []catalog.Problem {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.reported)
}

// PeerUpstreamDenied is the kind of problem for an upstream in another datacenter that can't be called.
const PeerUpstreamDenied catalog.ProblemKind = "upstream-denied"

// List collects problems.
type List []catalog.Problem

// Add appends a problem. service is empty for a problem of the whole host.
func (l *List) Add(code catalog.ProblemCode, kind catalog.ProblemKind, severity catalog.Severity, service, format string, args ...any) {
	l.AddAbout("", code, kind, severity, service, format, args...)
}

// AddAbout is like Add, for a kind of problem that needs a subject because it can occur more than once.
func (l *List) AddAbout(
	subject string, code catalog.ProblemCode, kind catalog.ProblemKind, severity catalog.Severity, service, format string, args ...any,
) {
	*l = append(*l, catalog.Problem{
		Code: code, Kind: kind, Subject: subject, Severity: severity, Service: service, Text: fmt.Sprintf(format, args...),
	})
}

// reportProblems returns a function that reports the problems of this host to the servers, and returns whether to keep polling.
func (r *Reporter) reportProblems() func(context.Context) bool {
	var ages problemAges
	var reported []catalog.Problem
	return func(ctx context.Context) bool {
		now := time.Now()
		done := startWatchdog(func() {
			all := List(reported)
			all.Add(catalog.ProblemDisk, "agent-hung", catalog.SeverityError, "",
				"the agent is hung, so this host's status is out of date → check the file systems that contain %s and %s", r.cfg.ServicesDir, r.cfg.DataDir)
			r.send(ctx, all)
		})
		found := r.Find()
		done()
		reported = ages.lasting(found, now)
		r.send(ctx, reported)

		// An open port can last for years on a healthy host, which must still be idle.
		return slices.ContainsFunc(found, func(p catalog.Problem) bool { return p.Code != catalog.ProblemBypass })
	}
}

// problemAges records when each current problem started.
type problemAges struct {
	since map[catalog.Problem]time.Time
}

// lasting returns the problems in found that have lasted for at least problemAge.
func (a *problemAges) lasting(found []catalog.Problem, now time.Time) []catalog.Problem {
	before, lasting := a.since, []catalog.Problem{}
	a.since = map[catalog.Problem]time.Time{}
	for _, p := range found {
		key := p
		if p.Code == catalog.ProblemMeshPort || p.Code == catalog.ProblemUpstreamPort || p.Port != 0 {
			// The cause changes when the holder of the port is found, but it is the same problem.
			key.Text = ""
		}
		if p.Code == catalog.ProblemBypass {
			key.Text = "" // naming another caller must not withdraw the warning
		}
		if p.Code == catalog.ProblemDataLost {
			key.Text = "" // its count grows
		}
		if p.Kind == "first-hop-blocked" {
			key.Text, key.Severity = "", "" // a rollback changes both, just when the operator needs the finding
		}
		first, known := before[key]
		if !known {
			first = now
		}
		a.since[key] = first
		// An operator may test a canary as soon as it is registered, and no restart causes that warning.
		if now.Sub(first) >= problemAge || p.Kind == "traefik-canary" {
			lasting = append(lasting, p)
		}
	}
	return lasting
}

// send sends the problems of this host to the servers, if they have changed.
func (r *Reporter) send(ctx context.Context, lasting []catalog.Problem) {
	lasting = catalog.TrimProblems(lasting)
	r.mu.Lock()
	same := slices.Equal(r.reported, lasting)
	r.reported = lasting
	r.mu.Unlock()
	if same {
		return
	}
	data, err := json.Marshal(lasting)
	if err != nil {
		r.cfg.Log.ErrorContext(ctx, "cannot report this host's problems to the servers", slog.Any("error", err))
		return
	}
	if len(lasting) == 0 {
		data = nil
	}
	r.cfg.View.ReportProblems(data)
}

// testDisk checks whether the host's state can be saved, so that a failure is found before a real write fails.
func (r *Reporter) testDisk(ctx context.Context) {
	content := make([]byte, diskBytes)
	_, _ = rand.Read(content) // never fails; random data, because a file system may compress zeros
	done := startWatchdog(func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.diskError = fmt.Sprintf("the agent cannot write to %s: the file system has not responded for %s", r.cfg.Dir.Path(""), stuckAge)
		r.probeFailed.Announce()
	})
	err := r.cfg.Dir.Write(diskFile, content)
	if err == nil {
		err = os.Remove(r.cfg.Dir.Path(diskFile)) // unlike Dir.Remove, this doesn't flush the disk again
	}
	done()
	text := ""
	if err != nil {
		cause := err
		if errno, ok := errors.AsType[syscall.Errno](err); ok {
			cause = errno // omit the temporary file's name, which differs each time
		}
		text = fmt.Sprintf("the agent cannot write to %s: %v; its keys, certificates and policy will not survive a restart", r.cfg.Dir.Path(""), cause)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if text != "" && r.diskError == "" {
		r.cfg.Log.ErrorContext(ctx, "cannot write to the data directory", slog.Any("error", err))
		r.probeFailed.Announce()
	}
	r.diskError = text
}
