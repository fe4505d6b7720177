package nomad

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// judgeInterval is how often allocations are judged while any is on trial.
	judgeInterval = 250 * time.Millisecond
	// promoteDelay is how long other hosts have to pause a resumed deployment again before this host triggers its promotion.
	promoteDelay = 2 * time.Second
	// probeInterval is how often the token is tested until it is known to be sufficient.
	probeInterval = 5 * time.Second
	// resumeTimeout is how long a stopping agent tries to resume its deployments.
	resumeTimeout = 2 * time.Second
	// noteAge is how long a bad release is reported. Nomad's own status doesn't say why an allocation was unhealthy.
	noteAge = 10 * time.Minute
	// pausesFile lists the deployments that this host has paused, so that the next process resumes them.
	pausesFile = "nomad-pauses.json"
)

// Mesh is what Deployments needs from the agent.
type Mesh struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Available reports whether the servers and the host's proxy are working.
	Available func() bool
	Admission func(source.Service) source.Admission
	// Failing describes a failing check that the agent runs for an instance, or returns "".
	Failing func(source.Service) string
	// Rejections returns the registrations that the Consul API has rejected.
	Rejections func() []Rejection
}

// Deployments makes Nomad's deployments follow the mesh's verdict on this client's allocations. It pauses a deployment while a new
// instance isn't ready, and fails it if the instance is refused or stays unhealthy. See DESIGN.md.
type Deployments struct {
	mesh     Mesh
	watcher  *Watcher
	problems atomic.Pointer[[]catalog.Problem]

	// Only Run uses the rest.
	tracked     map[deploymentRef]*tracked
	permissions map[string]permission // by Nomad namespace
}

// tracked is a deployment that has allocations on this client, or that this host has paused or failed.
type tracked struct {
	deploymentAPI
	job     string
	local   []allocation
	member  bool              // one of the allocations uses the mesh
	trials  map[string]*trial // by allocation
	current deployment        // as last read
	next    time.Time         // no call before this time
	failing bool              // the last call failed
	// owner is set from just before this host pauses the deployment until it has undone that. resumed is when it resumed it.
	owner   bool
	resumed time.Time
	// note is the problem to report. condemned is when this host acted on a bad release, which ends all trials.
	note      string
	condemned time.Time
}

// permission is what is known about the token's capabilities in one namespace.
type permission struct {
	granted, denied bool
	probed          time.Time
}

// A finding is the verdict on one allocation.
type finding struct {
	verdict
	reason     string
	allocation allocation
}

// NewDeployments returns a Deployments for the allocations that w watches.
func NewDeployments(w *Watcher, mesh Mesh) *Deployments {
	return &Deployments{mesh: mesh, watcher: w, tracked: map[deploymentRef]*tracked{}, permissions: map[string]permission{}}
}

// Run steers deployments until ctx is done. It then resumes those that it paused, because the agent might not return.
func (d *Deployments) Run(ctx context.Context) error {
	d.load(ctx)
	err := changes.PollWhile(judgeInterval, probeInterval, func(ctx context.Context) bool { return d.round(ctx, time.Now()) }, d.watcher.changed.Next)(ctx)
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), resumeTimeout)
	defer cancel()
	for _, t := range d.tracked {
		if t.owner && t.resumed.IsZero() {
			d.record(ctx, t, t.setPaused(ctx, false), time.Now())
		}
	}
	return err
}

// Problems returns the deployments that are paused or recently failed, and the namespaces in which the token can't do either.
func (d *Deployments) Problems() []catalog.Problem {
	if all := d.problems.Load(); all != nil {
		return *all
	}
	return nil
}

// round judges every allocation once, and reports whether any deployment needs another round soon.
func (d *Deployments) round(ctx context.Context, now time.Time) (busy bool) {
	d.watcher.mu.Lock()
	allocations := d.watcher.allocations
	d.watcher.mu.Unlock()
	if allocations == nil {
		return false
	}
	for _, t := range d.tracked {
		t.local = nil
	}
	for _, a := range allocations {
		if a.judged() {
			t := d.track(deploymentRef{a.Namespace, a.DeploymentID})
			t.job, t.local = a.job(), append(t.local, a)
		}
	}
	for ref, t := range d.tracked {
		worst, open := d.judge(t, now)
		if now.Sub(t.condemned) > noteAge {
			t.note = ""
		}
		if (worst.verdict != proceed || t.owner) && !now.Before(t.next) {
			d.record(ctx, t, d.steer(ctx, t, worst, now), now)
		}
		if worst.verdict == hold && t.current.Status == statusPaused {
			t.note = fmt.Sprintf("deployment %.8s of job %s is paused until allocation %s is ready: %s", t.ID, t.job, worst.allocation.short(), worst.reason)
		}
		d.probe(ctx, t, now)
		if busy = busy || open || t.owner; len(t.local) == 0 && !t.owner && t.note == "" {
			delete(d.tracked, ref)
		}
	}
	d.publish()
	return busy
}

func (d *Deployments) track(ref deploymentRef) *tracked {
	if d.tracked[ref] == nil {
		d.tracked[ref] = &tracked{deploymentAPI: deploymentAPI{d.watcher.cfg, ref}, trials: map[string]*trial{}}
	}
	return d.tracked[ref]
}

// judge returns the most severe finding about a deployment's allocations, and whether any of them is still on trial.
func (d *Deployments) judge(t *tracked, now time.Time) (worst finding, open bool) {
	for _, a := range t.local {
		one := cmp.Or(t.trials[a.ID], &trial{})
		t.trials[a.ID] = one
		// Nomad completes a deployment that a pause can't stop, so the trial of a new allocation outlasts it.
		if one.over || !t.condemned.IsZero() || t.current.ended() && (t.current.Status != statusSuccessful || !one.fresh) {
			continue
		}
		proxies, _ := d.watcher.Proxies()
		o, member := d.mesh.observe(a, d.watcher.host().Snapshot(), proxies)
		if v, reason := one.judge(o, a.group().Update, now); v > worst.verdict {
			worst = finding{v, reason, a}
		}
		t.member, open = t.member || member, true
	}
	return worst, open
}

// steer applies a finding to its deployment.
func (d *Deployments) steer(ctx context.Context, t *tracked, f finding, now time.Time) error {
	if err := t.refresh(ctx); err != nil {
		return err
	}
	switch {
	case t.current.ended():
		d.setOwner(ctx, t, false)
		if f.verdict != fail || t.current.Status != statusSuccessful || !t.trials[f.allocation.ID].fresh {
			return nil
		}
		outcome, err := "auto_revert is not set", error(nil)
		if f.allocation.group().Update.AutoRevert {
			outcome, err = t.revert(ctx, t.current)
		}
		if err == nil {
			d.condemn(ctx, t, f, fmt.Sprintf("Nomad completed deployment %.8s of job %s because it had no canary to wait for (%s)", t.ID, t.job, outcome), now)
		}
		return err
	case f.verdict == fail:
		if err := t.setHealth(ctx, f.allocation.ID, false); errors.Is(err, source.ErrForbidden) {
			return errors.Join(err, d.resume(ctx, t, now))
		} else if err != nil {
			return err
		}
		t.current.Status = statusFailed
		d.condemn(ctx, t, f, fmt.Sprintf("failed deployment %.8s of job %s", t.ID, t.job), now)
		return nil
	case f.verdict == hold && t.current.pausable(now):
		return d.pause(ctx, t, f)
	default:
		return d.resume(ctx, t, now)
	}
}

// refresh reads the deployment, unless it has ended and so can't change.
func (t *tracked) refresh(ctx context.Context) error {
	if t.current.ended() {
		return nil
	}
	current, err := t.read(ctx)
	if err == nil {
		t.current = current
	}
	return err
}

func (d *Deployments) condemn(ctx context.Context, t *tracked, f finding, what string, now time.Time) {
	t.condemned, t.note = now, fmt.Sprintf("%s: allocation %s: %s", what, f.allocation.short(), f.reason)
	d.log(t).ErrorContext(ctx, "a Nomad release is not healthy in the mesh", slog.String("problem", t.note))
}

func (d *Deployments) pause(ctx context.Context, t *tracked, cause finding) error {
	if t.current.Status != statusRunning {
		return nil
	}
	d.setOwner(ctx, t, true)
	t.resumed = time.Time{}
	if err := t.setPaused(ctx, true); err != nil {
		d.setOwner(ctx, t, !errors.Is(err, source.ErrForbidden)) // after any other error, the pause may have happened
		return err
	}
	t.current.Status = statusPaused
	d.log(t).InfoContext(ctx, "paused a Nomad deployment", slog.String("allocation", cause.allocation.short()), slog.String("reason", cause.reason))
	return nil
}

// resume undoes this host's pause, and never someone else's. Nomad considers an automatic promotion only when an allocation changes, so
// resume then repeats what Nomad already knows about a healthy one.
func (d *Deployments) resume(ctx context.Context, t *tracked, now time.Time) error {
	if !t.owner {
		return nil
	}
	if t.resumed.IsZero() && t.current.Status == statusPaused {
		if err := t.setPaused(ctx, false); err != nil {
			return err
		}
		t.current.Status = statusRunning
		d.log(t).InfoContext(ctx, "resumed a Nomad deployment")
	}
	t.resumed = cmp.Or(t.resumed, now)
	ready := slices.IndexFunc(t.local, func(a allocation) bool { return a.healthy() && !t.trials[a.ID].ready.IsZero() })
	if ready >= 0 && t.current.Status == statusRunning && t.current.awaitsAutoPromotion() {
		if now.Sub(t.resumed) < promoteDelay {
			return nil
		}
		if err := t.setHealth(ctx, t.local[ready].ID, true); err != nil {
			return err
		}
	}
	d.setOwner(ctx, t, false)
	return nil
}

// record handles the result of a call to Nomad. It logs only the first of consecutive failures.
func (d *Deployments) record(ctx context.Context, t *tracked, err error, now time.Time) {
	if err != nil {
		t.next = now.Add(retryPause)
	}
	if errors.Is(err, source.ErrForbidden) {
		d.permissions[t.Namespace] = permission{denied: true, probed: now}
	}
	if err != nil && !t.failing && !errors.Is(err, context.Canceled) {
		d.log(t).ErrorContext(ctx, "cannot update a Nomad deployment", slog.Any("error", err))
	}
	t.failing = err != nil
}

// probe finds out whether the token can steer deployments, before a bad release depends on it. It sends both writes to a deployment
// that has ended: Nomad checks the token first, and then declines them.
func (d *Deployments) probe(ctx context.Context, t *tracked, now time.Time) {
	p := d.permissions[t.Namespace]
	if p.granted || now.Sub(p.probed) < probeInterval || !t.member || len(t.local) == 0 || t.current.Status == statusGone {
		return
	}
	if p.probed = now; t.refresh(ctx) == nil && t.current.ended() {
		paused, marked := t.setPaused(ctx, false), t.setHealth(ctx, t.local[0].ID, true)
		p.granted = errors.Is(paused, source.ErrServer) && errors.Is(marked, source.ErrServer)
		p.denied = !p.granted && (p.denied || errors.Is(errors.Join(paused, marked), source.ErrForbidden))
	}
	d.permissions[t.Namespace] = p
}

func (d *Deployments) publish() {
	var all []catalog.Problem
	warn := func(kind catalog.ProblemKind, subject, text string) {
		all = append(all, catalog.Problem{
			Code: catalog.ProblemDeployment, Kind: kind, Subject: subject, Severity: catalog.SeverityWarning, Text: text,
		})
	}

	for _, t := range d.tracked {
		if t.note != "" {
			warn("unhealthy", t.ID, t.note)
		}
		if t.member && d.permissions[t.Namespace].denied {
			warn("permission-denied", t.Namespace,
				fmt.Sprintf("cannot stop unhealthy releases in Nomad namespace %s: the token in nomad.token_file lacks the pause-deployment or "+
					"set-alloc-health-deployment capability: apply the current nomad/agent.policy.hcl on Nomad 1.11.2 or later; "+
					"older versions need nomad/agent-legacy.policy.hcl, whose submit-job capability also lets the token run any job", t.Namespace))
		}
	}

	slices.SortFunc(all, func(a, b catalog.Problem) int { return strings.Compare(a.Text, b.Text) })
	all = slices.Compact(all)
	d.problems.Store(&all)
}

func (d *Deployments) log(t *tracked) *slog.Logger {
	return d.mesh.Log.With(slog.String("job", t.job), slog.String("deployment", t.ID))
}

// setOwner records whether this host is responsible for resuming a deployment. A full disk must not let a bad release through, so a
// failure is only logged.
func (d *Deployments) setOwner(ctx context.Context, t *tracked, owner bool) {
	if t.owner == owner {
		return
	}
	t.owner = owner
	refs := slices.DeleteFunc(slices.Collect(maps.Keys(d.tracked)), func(ref deploymentRef) bool { return !d.tracked[ref].owner })
	data, _ := json.Marshal(refs) // strings always encode
	if err := d.mesh.Dir.Write(pausesFile, data); err != nil {
		d.log(t).ErrorContext(ctx, "cannot save the list of paused Nomad deployments; if the agent crashes, resume them manually", slog.Any("error", err))
	}
}

func (d *Deployments) load(ctx context.Context) {
	var refs []deploymentRef
	data, err := d.mesh.Dir.Read(pausesFile)
	if err == nil {
		err = json.Unmarshal(data, &refs)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		d.mesh.Log.ErrorContext(ctx, "ignoring the saved list of paused Nomad deployments; resume them manually", slog.Any("error", err))
	}
	for _, ref := range refs {
		d.track(ref).owner = true
	}
}
