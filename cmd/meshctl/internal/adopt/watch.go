package adopt

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

const (
	// A caller is failing once minFailures of its calls, and failingPercent of them, have failed.
	minFailures    = 3
	failingPercent = 20
	// A caller in the mesh worked before a step if at most workingPercent of its calls failed during recentWindow.
	workingPercent = 5
	recentWindow   = 30 * time.Second
	// minMisses is how many connection attempts must fail to show that a call is stuck. One may be a lost packet.
	minMisses = 2
	// pooledAge is how long a connection must have stayed open to show that the application accepted it.
	pooledAge = 2 * time.Second
	// hostsInterval is how often the hosts are asked for lost calls. Each query makes them list their sockets.
	hostsInterval = 3 * time.Second
)

// callerTraffic is what one caller did while a step was watched.
type callerTraffic struct {
	Caller catalog.Name `json:"caller"`
	// Calls counts requests and new connections, other than denied and rate-limited ones.
	Calls  uint64 `json:"calls"`
	Failed uint64 `json:"failed"`
	Denied uint64 `json:"denied,omitzero"`
	Cause  string `json:"cause,omitempty"`
	// Evidence is what Verdict rests on.
	Verdict  flow.Assessment `json:"verdict"`
	Evidence string          `json:"evidence"`

	flow    flow.Flow
	refused uint64
	// lostOn names the nodes on which calls failed to reach the proxy.
	lostOn []string
	// stuck is set if Calls and Failed count the connection attempts of calls that never got through.
	stuck bool
	// earlierOpen is the number of mesh connections that were open before the step. The byte counts include them.
	earlierOpen uint64
}

// oneSided reports whether all of the caller's connections ended without data in both directions. That is how an application
// turns a client away, but also how a probe or a log shipper behaves.
func (t callerTraffic) oneSided() bool {
	f := t.flow

	return f.Requests == 0 && t.Calls >= minFailures && t.Failed == 0 && f.Open == 0 && (f.Sent == 0 || f.Received == 0)
}

// baseline is the evidence that a caller worked before a step.
type baseline struct {
	port string
	// meshed is set if the proxies saw its calls succeed. For a direct caller, only its connections were visible.
	meshed bool
	// pooled is set if it kept direct connections open.
	pooled bool
}

// A watcher decides whether a step has broken its callers.
type watcher struct {
	runner *runner
	step   *step
	// since is when the step started, by the servers' clock.
	since  time.Time
	worked map[catalog.Name]baseline
	silent []string
	// The history can't be split at an exact time, so window starts earlier, and earlier holds what it had before the step.
	window  flow.Window
	earlier map[catalog.Name]callerTraffic
	// earlierMisses is the number of failed connection attempts that window had before the step.
	earlierMisses uint64

	lost       lostCalls
	hostsAsked time.Time
}

// watchable reports whether a step can break callers.
func (s *step) watchable() bool { return s.tightens() && s.To != catalog.StageSeen }

// startWatch records which callers work before a step. It returns nil if the step isn't watched.
func (r *runner) startWatch(ctx context.Context, s *step) (*watcher, error) {
	if r.watch == 0 || !s.watchable() {
		return nil, nil
	}

	window := flow.Window{Destination: s.Service.String()}

	lastHour, err := r.api.Flows(ctx, window)
	if err != nil {
		return nil, err
	}

	window.Since = lastHour.Until.Add(-recentWindow)

	recent, err := r.api.Flows(ctx, window)
	if err != nil {
		return nil, err
	}

	// The servers round Until up to the next second.
	w := &watcher{runner: r, step: s, since: recent.Until.Add(-time.Second), worked: map[catalog.Name]baseline{}}

	w.window = flow.Window{Destination: window.Destination, Since: window.Since.Truncate(time.Minute)}

	start, err := r.api.Flows(ctx, w.window)
	if err != nil {
		return nil, err
	}

	attempts, err := w.attempts(ctx, w.window)
	if err != nil {
		return nil, err
	}

	w.earlier, w.earlierMisses = trafficByCaller(start, nil), attempts.Errors

	recentTraffic := trafficByCaller(recent, nil)
	earlierTraffic := trafficByCaller(lastHour, nil)

	for caller, traffic := range earlierTraffic {
		if recentTraffic[caller].Calls > 0 {
			traffic = recentTraffic[caller]
		}

		active := traffic.Calls > 0 || traffic.flow.Open > 0
		if active && traffic.Failed*100 <= traffic.Calls*workingPercent && r.mesh.healthy(s.Service, "") {
			w.worked[caller] = baseline{meshed: true}
		}
	}

	for _, call := range s.calls {
		caller := call.Source.Service
		evidence, known := w.worked[caller]

		if !known && call.before != directcall.Direct && earlierTraffic[caller].Failed > 0 {
			continue
		}

		// Hosts count connection attempts, which prove nothing unless the application was up.
		connected := call.Open > 0 || call.before.Works() && r.mesh.healthy(s.Service, call.Destination.Node)
		if (known || connected) && throughMesh(call.after) {
			evidence.port = call.Port
			evidence.pooled = evidence.pooled || call.before == directcall.Direct && call.Open > 0 && call.Idle.Std() >= pooledAge
			w.worked[caller] = evidence
		}
	}

	if err := w.recordEarlierLosses(ctx, recentTraffic); err != nil {
		return nil, err
	}

	return w, nil
}

// subtract removes earlier counts from a flow.
func subtract(f *flow.Flow, earlier flow.Flow) {
	f.Requests -= min(f.Requests, earlier.Requests)
	f.Sessions -= min(f.Sessions, earlier.Sessions)
	f.Errors -= min(f.Errors, earlier.Errors)
	f.ClientErrors -= min(f.ClientErrors, earlier.ClientErrors)
	f.Abandoned -= min(f.Abandoned, earlier.Abandoned)
	f.Denied -= min(f.Denied, earlier.Denied)
	f.Limited -= min(f.Limited, earlier.Limited)
	f.Sent -= min(f.Sent, earlier.Sent)
	f.Received -= min(f.Received, earlier.Received)
	f.Responses -= min(f.Responses, earlier.Responses)
}

// trafficByCaller returns each caller's traffic in a report, less its earlier traffic.
func trafficByCaller(report flow.Report, earlier map[catalog.Name]callerTraffic) map[catalog.Name]callerTraffic {
	callers := map[catalog.Name]callerTraffic{}

	for _, f := range report.Flows {
		caller := flow.Service(f.Source)
		if caller.IsZero() || f.Source.TrustDomain != f.Destination.TrustDomain {
			continue
		}

		subtract(&f, earlier[caller].flow)

		calls := f.Admitted()
		callers[caller] = callerTraffic{Caller: caller, Calls: calls, Failed: f.Errors, Denied: f.Denied, flow: f, earlierOpen: earlier[caller].flow.Open}
	}

	return callers
}

// run watches the step, and returns the callers that it broke as soon as there are any.
func (w *watcher) run(ctx context.Context, duration time.Duration) ([]catalog.Name, error) {
	defer w.runner.app.Progress("Watching the callers of %s for %s", w.step.Service.Short(), duration)()

	deadline := time.Now().Add(duration)

	for {
		if err := pause(ctx, deadline); err != nil {
			return nil, err
		}

		final := !time.Now().Before(deadline)
		failing, err := w.poll(ctx, final)

		switch {
		case len(failing) > 0:
			return failing, nil
		case err != nil && (final || !transient(err)):
			return nil, fmt.Errorf("%s is %s, but its callers could not be watched: %w", w.step.Service.Short(), w.step.To, err)
		case final:
			return nil, w.conclude(duration)
		}
	}
}

func (w *watcher) poll(ctx context.Context, final bool) (failing []catalog.Name, err error) {
	report, err := w.runner.api.Flows(ctx, w.window)
	if err != nil {
		return nil, err
	}

	callers := trafficByCaller(report, w.earlier)

	// The proxies' records can justify a rollback even if the hosts can't be asked.
	hostsErr := w.askHosts(ctx, callers, final)

	if final {
		if err := w.addStuckCalls(ctx, callers); err != nil {
			return nil, err
		}
	}

	w.lost.addTo(callers)
	w.silent, w.step.Watched = report.Silent, nil

	for _, caller := range slices.SortedFunc(maps.Keys(callers), catalog.Name.Compare) {
		traffic := callers[caller]

		broken, err := w.broke(ctx, &traffic, final)
		if err != nil {
			return failing, err
		}

		traffic.Verdict, traffic.Evidence = traffic.assess()
		w.step.Watched = append(w.step.Watched, traffic)

		if broken {
			w.step.Verdict = flow.Bad
			failing = append(failing, caller)
			w.runner.out.bad("%s: %d of %s failed: %s", caller.Short(), traffic.Failed, count(traffic.Calls, "call"), traffic.Cause)
			w.runner.out.blockedHosts(traffic)
		}
	}

	if !final {
		return failing, nil // the hosts' counts are cumulative, so a later poll catches up
	}

	return failing, hostsErr
}

// askHosts counts the failures that no proxy sees.
func (w *watcher) askHosts(ctx context.Context, callers map[catalog.Name]callerTraffic, final bool) error {
	if !final && !w.step.closing() && time.Since(w.hostsAsked) < hostsInterval {
		return nil
	}

	w.hostsAsked = time.Now()

	discovery, err := w.runner.api.Discovery(ctx, w.step.Service.String())
	if err != nil {
		return err
	}

	if w.step.closing() {
		w.addRefusals(discovery, callers)
	}

	return w.countLosses(ctx, discovery)
}

// allows reports whether the current intentions let a caller use a port of the step's service.
func (w *watcher) allows(ctx context.Context, caller catalog.Name, port string) (bool, error) {
	verdict, err := w.runner.verdict(ctx, caller, w.step.Service, port)

	return verdict == directcall.Allowed || verdict == directcall.PerRequest, err
}

// attempts returns the sum of the attempts that the callers' proxies made to reach an instance.
func (w *watcher) attempts(ctx context.Context, window flow.Window) (flow.Flow, error) {
	window.By = flow.ByInstance
	report, err := w.runner.api.Flows(ctx, window)

	return flow.Total(report.Flows), err
}

// addStuckCalls counts the failed attempts of callers that completed no call. A call isn't recorded while its proxy is still trying
// to connect, so it could outlast the watch.
func (w *watcher) addStuckCalls(ctx context.Context, callers map[catalog.Name]callerTraffic) error {
	all, err := w.attempts(ctx, w.window)
	if err != nil || all.Errors <= w.earlierMisses {
		return err
	}

	for caller := range w.worked {
		traffic := callers[caller]
		if traffic.Calls > traffic.flow.Abandoned || traffic.Denied > 0 {
			continue
		}

		own, err := w.attempts(ctx, flow.Window{Source: caller.String(), Destination: w.window.Destination, Since: w.since})
		if err != nil {
			return err
		}
		if own.Errors < minMisses || own.Errors+own.Abandoned < own.Calls() {
			continue
		}

		traffic.Caller, traffic.stuck = caller, true
		traffic.Failed = min(own.Errors, all.Errors-w.earlierMisses)
		traffic.Calls = traffic.Failed
		callers[caller] = traffic
	}

	return nil
}

// addRefusals counts the refused direct connections of callers that were expected to use the mesh. No proxy sees those.
func (w *watcher) addRefusals(discovery client.Discovery, callers map[catalog.Name]callerTraffic) {
	for _, call := range discovery.Calls {
		index := slices.IndexFunc(w.step.calls, func(planned plannedCall) bool { return sameCall(planned.DirectCall, call) })
		if index < 0 {
			continue
		}

		planned := w.step.calls[index]
		if call.Refused <= planned.Refused || !planned.after.Works() || call.Source.Service.IsZero() {
			continue
		}

		// The destination counts refusals by address, so they may belong to another process on the caller's host.
		attempts := call.Connections - min(call.Connections, planned.Connections)
		refused := min(call.Refused-planned.Refused, attempts)

		traffic := callers[call.Source.Service]
		traffic.Caller = call.Source.Service
		traffic.Calls += refused
		traffic.Failed += refused
		traffic.refused += refused
		callers[traffic.Caller] = traffic
	}
}

func sameCall(a, b client.DirectCall) bool {
	a.Source.Captured = b.Source.Captured

	return a.Source == b.Source && a.From == b.From && a.To == b.To
}

// exceedsThreshold reports whether enough calls failed. A rare caller, such as a timer, counts if all of its calls did.
func (t callerTraffic) exceedsThreshold(final bool) bool {
	if t.Failed >= minFailures {
		return t.Failed*100 >= t.Calls*failingPercent
	}

	return final && t.Failed > 0 && t.Failed == t.Calls && t.flow.Open == 0
}

// broke reports whether an approved caller that worked before is failing, and records the cause.
func (w *watcher) broke(ctx context.Context, traffic *callerTraffic, final bool) (bool, error) {
	before, worked := w.worked[traffic.Caller]
	turnedAway := before.pooled && traffic.oneSided()
	if !worked || !turnedAway && !traffic.exceedsThreshold(final) {
		return false, nil
	}

	// An operator may have denied the caller during the watch, and a rollback would let it back in.
	allowed, err := w.allows(ctx, traffic.Caller, before.port)
	if err != nil {
		return false, err
	}
	if !allowed {
		delete(w.worked, traffic.Caller)
		return false, nil
	}

	switch {
	case turnedAway:
		traffic.Failed = traffic.Calls
		traffic.Cause = "its connections used to stay open, and now end without an exchange of data"
	case len(traffic.lostOn) > 0:
		traffic.Cause = "its host blocks the connections to its own proxy"
	case traffic.stuck:
		traffic.Cause = "its connections can't be established"
	case traffic.refused > 0:
		traffic.Cause = "it still connects directly"
	case traffic.flow.Requests == 0:
		traffic.Cause = cmp.Or(w.proxyFailure(ctx, traffic.Caller), "the proxies could not connect it")
	case before.meshed:
		traffic.Cause = cmp.Or(w.proxyFailure(ctx, traffic.Caller), "it gets server errors")
	default: // the application may have returned the same errors to direct calls
		traffic.Cause = w.proxyFailure(ctx, traffic.Caller)
	}

	return traffic.Cause != "", nil
}

// proxyFailure returns why a proxy last failed a call from the caller, or "" if none is known to have.
func (w *watcher) proxyFailure(ctx context.Context, caller catalog.Name) string {
	query := flow.Query{Source: caller.String(), Destination: w.step.Service.String(), Failed: true, Since: w.since, Limit: 100}

	response, err := w.runner.api.Denials(ctx, query)
	if err != nil {
		return ""
	}

	for _, record := range response.Records {
		if record.Verdict == flow.Failed {
			return cmp.Or(record.Cause, record.Reason)
		}
	}

	return ""
}

// assess returns the verdict on a caller's traffic, and what it rests on.
func (t callerTraffic) assess() (flow.Assessment, string) {
	verdict, evidence := t.flow.Assess()

	switch {
	case t.Failed > 0:
		return flow.Bad, fmt.Sprintf("%d of %s failed", t.Failed, count(t.Calls, "call"))
	case t.Denied > 0:
		return flow.Bad, count(t.Denied, "call") + " denied"
	case t.oneSided():
		return flow.NoEvidence, count(t.Calls, "connection") + " ended without data in both directions; check the application's log"
	case t.Calls == 0 && t.flow.Received > 0:
		return flow.NoEvidence, "it used only connections from before this step"
	case verdict == flow.Good && t.flow.Requests == 0 && t.earlierOpen > 0:
		return flow.NoEvidence, "it opened " + count(t.Calls, "connection") + ", but the responses may all be on connections from before this step"
	default:
		return verdict, evidence
	}
}

func (t callerTraffic) idle() bool {
	return t.Calls+t.flow.Calls()+t.flow.Sent+t.flow.Received+t.flow.Waiting.Count == 0
}

// report prints what the watch saw and what it didn't, and sets the step's verdict.
func (w *watcher) report(duration time.Duration) {
	out := w.runner.out
	active := filter(w.step.Watched, func(t callerTraffic) bool { return !t.idle() })
	unseen := maps.Clone(w.worked)
	verdicts := map[flow.Assessment]int{}

	for _, traffic := range active {
		show := out.noEvidence

		switch traffic.Verdict {
		case flow.Good:
			show = out.good
		case flow.Bad:
			show = out.warn
		default:
		}

		show("Watched %s for %s: %s", traffic.Caller.Short(), duration, traffic.Evidence)
		out.blockedHosts(traffic)
		verdicts[traffic.Verdict]++
		delete(unseen, traffic.Caller)
	}

	var idle []string
	for caller := range unseen {
		idle = append(idle, caller.Short())
	}

	switch {
	case len(active) == 0:
		out.noEvidence("Watched for %s: no evidence, because no call went through the mesh", duration)
	case len(idle) > 0:
		out.noEvidence("No evidence for %s: no call went through the mesh", summarize(idle))
	}

	if len(w.silent) > 0 {
		out.noEvidence("Traffic may be missing from %s", summarize(w.silent))
	}

	switch {
	case verdicts[flow.Bad] > 0 || w.step.Verdict == flow.Bad:
		w.step.Verdict = flow.Bad
	case len(active) > 0 && verdicts[flow.NoEvidence]+len(idle)+len(w.silent) == 0:
		w.step.Verdict = flow.Good
	}
}

// conclude ends a watch without a rollback. Failures that don't justify one still stop the command.
func (w *watcher) conclude(duration time.Duration) error {
	w.report(duration)

	service := w.step.Service

	var suspect []string
	for _, traffic := range w.step.Watched {
		if _, worked := w.worked[traffic.Caller]; worked && traffic.exceedsThreshold(true) {
			suspect = append(suspect, traffic.Caller.Short())
		}
	}

	if len(suspect) == 0 || w.runner.force {
		return nil
	}

	return cli.Fail(cli.ExitDenied, "%s stays at %s: calls from %s fail, but nothing shows that this step caused it\n  → if it did, go back with: %s",
		service.Short(), w.step.To, summarize(suspect), w.runner.command(options{service: service, back: true}))
}
