package rollout

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/state"
)

const (
	// scanInterval is how often the leader looks for new work.
	scanInterval = 500 * time.Millisecond
	// pollInterval is how often the leader queries a service's callers, unless steps are very short.
	pollInterval = 2 * time.Second
	// saveInterval is how often statistics are stored. All rollouts save at about the same time, because a very large apply needs a pause
	// in writes.
	saveInterval = 5 * time.Second
	// queryTimeout bounds one query to the hosts, and one write.
	queryTimeout = 5 * time.Second
	// maxAsking limits concurrent queries, to leave capacity for users' queries. Namespaces take turns.
	maxAsking = 8
	// shortWindow detects new problems quickly.
	shortWindow = 10 * time.Second
)

// errConcurrentChange means that a user or a restore has changed a record since it was read.
var errConcurrentChange = errors.New("the record was modified concurrently")

// Config holds a Runner's dependencies. Every field is required.
type Config struct {
	State       *state.State
	TrustDomain string
	// Report queries the hosts for their traffic.
	Report func(context.Context, flow.Window) (flow.Report, error)
	// Callers returns the services that have called a service lately, or false if that is unknown.
	Callers func(context.Context, catalog.Name) (map[catalog.Name]bool, bool)
	// CountCallers returns how many hosts call a service.
	CountCallers func(catalog.Name) int
	// Notify is called with each change after it is stored. It is called concurrently and must not block. A new leader may repeat an event,
	// with the same ID.
	Notify func(client.TimelineEvent)
	Log    *slog.Logger
}

// A Runner advances all rollouts and collects statistics for all fault drills. It runs only on the leader.
type Runner struct {
	cfg    Config
	asking *fair.Queue
}

// New returns a Runner.
func New(cfg Config) *Runner { return &Runner{cfg: cfg, asking: fair.NewQueue(maxAsking)} }

// Run runs until ctx is done. Failures are logged and retried.
func (r *Runner) Run(ctx context.Context) error {
	var group sync.WaitGroup
	defer group.Wait()
	var busy sync.Map
	start := func(key string, work func()) {
		if _, running := busy.LoadOrStore(key, true); !running {
			group.Go(func() {
				defer busy.Delete(key)
				work()
			})
		}
	}
	var previous *state.Snapshot
	var swept time.Time
	for retry.Sleep(ctx, scanInterval) {
		s := r.cfg.State.Snapshot()
		rebooting := sync.OnceValue(func() []string { return rebootingNodes(s, time.Now()) })

		// Finished rollouts need attention when the state changes. A periodic sweep retries failed writes.
		sweep := time.Since(swept) >= saveInterval
		if sweep {
			swept = time.Now()
		}

		for service, rec := range state.Progresses.All(s) {
			switch m := (Machine{Progress: rec.Value}); {
			case rec.Err != nil:
			case m.active():
				start(state.Progresses.Path(service), func() { (&driver{Runner: r, service: service}).run(ctx) })
			case m.tracksInstances() && (s != previous || sweep):
				start(state.Progresses.Path(service), func() { (&driver{Runner: r, service: service}).trackFinished(ctx, s, rebooting()) })
			}
		}
		for service, rec := range state.Drills.All(s) {
			if slices.ContainsFunc(rec.Value, unfinished) {
				start(state.Drills.Path(service), func() { r.countDrills(ctx, service) })
			}
		}
		previous = s
	}
	return nil
}

func (m *Machine) active() bool { return !m.State.Over() || m.Told < m.Newest() }

// ask returns a report in which only the hosts of the service's callers are Silent.
func (r *Runner) ask(ctx context.Context, service catalog.Name, w flow.Window) flow.Report {
	// If Enter fails, ctx is done, so Report fails too.
	if leave, err := r.asking.Enter(ctx, service.Namespace); err == nil {
		defer leave()
	}
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	w.Destination, w.Callers = service.String(), true
	report, err := r.cfg.Report(ctx, w)
	if err != nil {
		return flow.Report{Since: w.Since, Until: w.Until, Coverage: flow.Coverage{Silent: []string{"cannot query the hosts: " + err.Error()}}}
	}
	s := r.cfg.State.Snapshot()
	policy, err := s.Policy(r.cfg.TrustDomain, service)
	if err != nil {
		return report
	}
	callers := sync.OnceValues(func() (map[catalog.Name]bool, bool) { return r.cfg.Callers(ctx, service) })
	calls := func(source catalog.Name) bool {
		if source == service || !policy.MayAllow(spiffe.Service(r.cfg.TrustDomain, source.Namespace, source.Name)) {
			return false
		}
		all, known := callers()
		return all[source] || !known
	}
	report.Silent = slices.DeleteFunc(report.Silent, func(text string) bool {
		name, _, _ := strings.Cut(text, ": ")
		return !missed(s, name, calls)
	})
	return report
}

// missed reports whether a silent host's data is needed. It returns false for a host that runs no callers, such as a host of the old
// version that was shut down, and for a host that can no longer make calls.
func missed(s *state.Snapshot, node string, calls func(catalog.Name) bool) bool {
	if _, known := state.Nodes.Get(s, node); !known {
		return true
	}
	if s.Defunct(node, time.Now()) {
		return false
	}
	for key := range s.InstancesOn(node) {
		if calls(key.Service) {
			return true
		}
	}
	return false
}

// update performs a write, and reports whether it succeeded.
func (r *Runner) update(ctx context.Context, service catalog.Name, write func(*state.Tx) error) bool {
	limited, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	_, err := r.cfg.State.Update(limited, write)
	if err != nil && ctx.Err() == nil && !errors.Is(err, errConcurrentChange) {
		r.cfg.Log.WarnContext(ctx, "cannot save a rollout or fault drill; retrying", slog.String("service", service.String()), slog.Any("error", err))
	}
	return err == nil
}

func (r *Runner) notify(ctx context.Context, service catalog.Name, e client.TimelineEvent) {
	e.Service, e.Name = service.String(), service.Short()
	e.ID = fmt.Sprintf("%s/%s/%s/%d", e.Kind, service, e.ID, e.Time.UnixMilli())
	r.cfg.Log.InfoContext(ctx, "rollout or fault drill updated", slog.String("service", e.Service), slog.String("what", e.Summary),
		slog.String("by", e.By))
	r.cfg.Notify(e)
}

// A driver runs the rollout of one service.
type driver struct {
	*Runner
	service catalog.Name
	// machine may be ahead of the records in stored by statistics and time, but never by a transition.
	machine Machine
	stored  []byte
	looked  time.Time
	saved   time.Time
	// metas includes instances that are gone, because a crashed instance's last attempts matter most.
	metas map[catalog.InstanceKey]map[string]string
}

func (d *driver) records(r state.Reader) []byte {
	spec, _ := state.Rollouts.Get(r, d.service)
	progress, _ := state.Progresses.Get(r, d.service)
	return slices.Concat(spec.Raw, progress.Raw)
}

func (d *driver) run(ctx context.Context) {
	for m := &d.machine; ctx.Err() == nil; retry.Sleep(ctx, min(m.Spec.Every.Std()/4, pollInterval)) {
		if s := d.cfg.State.Snapshot(); d.stored == nil || !bytes.Equal(d.stored, d.records(s)) {
			var ok bool
			if *m, ok = Load(s, d.service); !ok {
				return
			}
			d.stored, d.looked = d.records(s), time.Now()
		}
		if !m.active() {
			return
		}
		d.announce(ctx)
		if m.State.Over() || d.stored == nil {
			continue
		}
		m.Tick(d.look(ctx))
		if m.Told < m.Newest() || !d.looked.Truncate(saveInterval).Equal(d.saved.Truncate(saveInterval)) {
			if d.save(ctx) {
				d.announce(ctx)
			}
		}
	}
}

// trackFinished updates the retired versions of a finished rollout.
func (d *driver) trackFinished(ctx context.Context, s *state.Snapshot, rebooting []string) {
	before, ok := Load(s, d.service)
	if !ok {
		return
	}

	observed := Observation{Now: time.Now(), Instances: Instances(s, d.service), Rebooting: rebooting}
	if !before.LosersRetired {
		observed.Offline = Offline(s, d.service, observed.Now)
	}

	d.machine, d.stored = before, d.records(s)
	d.machine.trackInstances(observed)

	if !reflect.DeepEqual(d.machine.Progress, before.Progress) {
		d.save(ctx)
	}
}

// save stores the machine, unless the records have changed. If it fails, they are read again.
func (d *driver) save(ctx context.Context) bool {
	var written []byte
	ok := d.update(ctx, d.service, func(tx *state.Tx) error {
		if !bytes.Equal(d.stored, d.records(tx)) {
			return errConcurrentChange
		}
		tx.Sign(state.Author{ID: "server"}, time.Now(), d.machine.Reason)
		err := Save(tx, d.machine)
		written = d.records(tx)
		return err
	})
	if d.stored, d.saved = nil, time.Now(); ok {
		d.stored = written
	}
	return ok
}

// announce publishes the stored transitions, including those that users made on other servers.
func (d *driver) announce(ctx context.Context) {
	m := &d.machine
	if m.Told >= m.Newest() {
		return
	}
	for _, t := range m.Log {
		if t.Number > m.Told {
			d.notify(ctx, d.service, client.TimelineEvent{
				ID: fmt.Sprint(t.Number), Time: t.At, Kind: client.TimelineRollout, Resource: client.KindRollout, By: t.By,
				Summary: fmt.Sprintf("rollout of %s to %s", d.service.Short(), t),
			})
		}
	}
	m.Told = m.Newest()
	d.save(ctx)
}

// look queries the callers for the traffic that they observed.
func (d *driver) look(ctx context.Context) (observed Observation) {
	m, now := &d.machine, time.Now()
	metas, failing := map[catalog.InstanceKey]map[string]string{}, map[catalog.InstanceKey]bool{}
	for key, rec := range d.cfg.State.Snapshot().InstancesOf(d.service) {
		metas[key] = rec.Value.Meta
	}
	for _, length := range []time.Duration{shortWindow, time.Minute, flow.CountsKept} {
		age := now.Sub(m.StepBegun)
		since := aligned(now, min(length, age))
		if m.Percent == 0 || !since.Before(now) {
			break
		}
		report := d.ask(ctx, d.service, flow.Window{By: flow.ByInstance, Since: since})
		w := d.sum(report.Flows, metas, failing)
		observed.Windows, observed.Silent = append(observed.Windows, w), append(observed.Silent, report.Silent...)
		if length >= age || length == time.Minute && !m.NeedsStep(w) {
			break
		}
	}
	observed.Silent = slices.Compact(slices.Sorted(slices.Values(observed.Silent)))
	s := d.cfg.State.Snapshot()
	observed.Instances = instances(s, d.service, func(key catalog.InstanceKey) bool {
		if !failing[key] {
			return false // a reported ejection may be left over from an earlier rollout attempt
		}
		e := explain.Ejected(s, key)
		return e != nil && 2*len(e.By) >= d.cfg.CountCallers(d.service)
	})
	observed.Now = time.Now()
	observed.Offline = Offline(s, d.service, observed.Now)
	if m.tracksInstances() {
		observed.Rebooting = rebootingNodes(s, observed.Now)
	}
	observed.Elapsed, d.looked, d.metas = observed.Now.Sub(d.looked).Truncate(time.Millisecond), observed.Now, metas
	return observed
}

// sum totals flows by version, and records which instances they name and which of those have failures.
func (d *driver) sum(flows []flow.Flow, metas map[catalog.InstanceKey]map[string]string, failing map[catalog.InstanceKey]bool) (w Window) {
	for _, f := range flows {
		key := catalog.InstanceKey{Service: d.service, Node: f.Node, ID: f.Instance}
		meta, known := metas[key]
		if !known {
			if meta, known = d.metas[key]; !known {
				continue
			}
		}
		metas[key], failing[key] = meta, failing[key] || f.Errors > 0
		if d.machine.To.Has(meta) {
			w.New = plus(w.New, f.Counts)
			w.NewWaiting.Add(f.Waiting)
		} else if d.machine.IsOld(meta) {
			w.Old = plus(w.Old, f.Counts)
			w.OldWaiting.Add(f.Waiting)
		}
	}
	return w
}

// aligned returns the start of a window, rounded up to the resolution that hosts have at that age. Hosts would round it down, and so
// include traffic from an earlier step or attempt.
func aligned(now time.Time, age time.Duration) time.Time {
	unit := time.Second
	if age > 4*time.Minute {
		unit = time.Minute
	} else if age > 25*time.Second {
		unit = 10 * time.Second
	}
	return now.Add(unit - 1 - age).Truncate(unit)
}
