package trafficstop

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
)

const (
	// collectionLag is how long agents need to fetch a step's counts from their proxies.
	collectionLag = 2 * time.Second
	// maxSteps limits a query. Hosts don't keep more short steps.
	maxSteps = 30
	// minResponses is how many queries in a row a host must respond to before its warnings change. One that has just
	// come back has no complete step yet.
	minResponses = 3
)

var errTruncated = errors.New("the hosts reported too many rows")

// Hosts queries the agents of all servers; see query.Querier.
type Hosts interface {
	Scan(context.Context, tally.Question, tally.Sink) (query.Recalled, error)
}

type siteWatcher struct {
	state *state.State
	hosts Hosts

	sites     map[siteKey]siteTraffic
	queried   map[time.Duration]time.Time // the end of the latest query, by step length
	responses map[string]int              // consecutive ones, by node
}

// WatchSites adds a warning to a node's status while the steady traffic of one of its gateways' sites has stopped.
// Only the leader runs it. It returns nil when ctx is done.
func WatchSites(ctx context.Context, st *state.State, hosts Hosts, log *slog.Logger) error {
	w := siteWatcher{state: st, hosts: hosts, sites: map[siteKey]siteTraffic{}, queried: map[time.Duration]time.Time{}}

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(time.Until(time.Now().Truncate(shortStep).Add(shortStep + collectionLag))):
		}

		if err := w.poll(ctx); err != nil && ctx.Err() == nil {
			log.WarnContext(ctx, "cannot check the traffic of ingress gateways; retrying", slog.Any("error", err))
		}
	}
}

func (w *siteWatcher) poll(ctx context.Context) error {
	s := w.state.Snapshot()
	w.restore(s)

	if _, err := w.fetch(ctx, longStep); err != nil {
		return err
	}

	// A gateway that a Nomad job defines has no resource, so it takes the long steps to find it.
	if state.Gateways.Len(s) == 0 && len(w.sites) == 0 {
		return nil
	}

	responded, err := w.fetch(ctx, shortStep)
	if err != nil {
		return err
	}

	responses := map[string]int{}
	for node := range responded {
		responses[node] = w.responses[node] + 1
	}
	w.responses = responses

	return w.publish(ctx)
}

// restore takes over the stored warnings, whose traffic may be older than any query.
func (w *siteWatcher) restore(s *state.Snapshot) {
	for node, status := range state.NodeStatuses.All(s) {
		for _, warning := range causes.SilentSites(status.Value.Problems) {
			name, err := catalog.ParseName(warning.Service)
			if site := (siteKey{node, name, warning.Subject}); err == nil && w.sites[site] == nil {
				w.sites[site] = newSiteTraffic()
				w.sites[site].restore(warning)
			}
		}
	}
}

// fetch updates the series with a step length, if a step has ended. It returns the hosts that sent complete counts.
func (w *siteWatcher) fetch(ctx context.Context, step time.Duration) (responded map[string]bool, err error) {
	now := time.Now()
	until := now.Add(-collectionLag).Truncate(step)
	if until.Equal(w.queried[step]) {
		return responded, nil
	}

	// The overlap makes up for the queries that a host has missed.
	length := min(until.Sub(w.queried[step]), (maxSteps-silentSteps)*step) + silentSteps*step
	w.queried[step] = until

	counts := siteCounts{step: step, sites: map[siteKey]map[int64]Step{}}
	got, err := w.hosts.Scan(ctx, tally.AskSiteSeries(until.Add(-length), until, now, step), counts.sink)
	if err != nil {
		return nil, err
	}
	if got.Truncated {
		return nil, errTruncated
	}

	responded = map[string]bool{}
	for node, remark := range got.Answered {
		if remark.Missing == "" {
			responded[node] = true
		}
	}

	for site := range counts.sites {
		if w.sites[site] == nil && len(w.sites) < tally.MaxRows {
			w.sites[site] = newSiteTraffic()
		}
	}
	for site, traffic := range w.sites {
		if responded[site.node] {
			traffic[step].update(counts.sites[site], until)
		}
	}

	return responded, nil
}

// siteCounts collects the steps of each site by their start, in Unix time.
type siteCounts struct {
	step  time.Duration
	sites map[siteKey]map[int64]Step
}

// sink is a tally.Sink. It counts the calls that show that clients arrive, even if the site's service fails them.
func (c siteCounts) sink(source, _ spiffe.ID) tally.RowFunc {
	return func(k *tally.Key, v *tally.Value) {
		calls := v.Sessions + v.Requests - min(v.Rejected()+tally.ClientErrors(k, v), v.Requests)
		if k.Reason != tally.SiteAccepted || calls == 0 {
			return
		}

		site := siteKey{k.Node, flow.Service(source), k.Instance}
		if c.sites[site] == nil {
			c.sites[site] = map[int64]Step{}
		}

		// The counts from while an agent was down span several steps.
		before := c.sites[site][k.Time]
		end := max(k.Time+int64(c.step.Seconds()), v.Last, before.End.Unix())
		c.sites[site][k.Time] = Step{Start: time.Unix(k.Time, 0), End: time.Unix(end, 0), Calls: before.Calls + calls}
	}
}

// publish writes the warnings that have changed, and forgets the sites that are gone.
func (w *siteWatcher) publish(ctx context.Context) error {
	s := w.state.Snapshot()
	warnings := map[string][]catalog.Problem{}

	for site, traffic := range w.sites {
		removed := w.responses[site.node] >= minResponses && !site.exists(s) // a host that reboots has no instances
		if removed || traffic.expired(time.Now()) {
			delete(w.sites, site)
		} else if stop := traffic.findStop(); stop != nil {
			warnings[site.node] = append(warnings[site.node], stop.warning(site))
		}
	}

	var errs []error

	for node, responses := range w.responses {
		slices.SortFunc(warnings[node], func(a, b catalog.Problem) int { return strings.Compare(a.Text, b.Text) })

		if _, changed := withWarnings(s, node, warnings[node]); !changed || responses < minResponses {
			continue
		}

		_, err := w.state.Update(ctx, func(tx *state.Tx) error {
			if status, changed := withWarnings(tx, node, warnings[node]); changed {
				return state.NodeStatuses.Put(tx, node, status)
			}

			return nil
		})
		errs = append(errs, err)
	}

	return errors.Join(errs...)
}

// withWarnings returns a node's status with the given warnings instead of its stored ones.
func withWarnings(r state.Reader, node string, warnings []catalog.Problem) (next catalog.NodeStatus, changed bool) {
	stored, exists := state.NodeStatuses.Get(r, node)
	next = stored.Value
	next.Problems = causes.WithSilentSites(next.Problems, warnings)

	return next, exists && stored.Err == nil && !slices.Equal(next.Problems, stored.Value.Problems)
}

// exists reports whether the site is still configured on its host. Only that host knows the sites of a Nomad job.
func (site siteKey) exists(s *state.Snapshot) bool {
	spec, _ := state.Gateways.Get(s, site.gateway)
	listed := slices.ContainsFunc(spec.Value.Sites, func(one gateway.Site) bool { return one.Name == site.name })

	for key, instance := range s.InstancesOn(site.node) {
		if key.Service == site.gateway && (listed || instance.Value.Tenancy != catalog.Tenancy{}) {
			return true
		}
	}

	return false
}
