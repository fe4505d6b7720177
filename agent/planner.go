package agent

import (
	"context"
	"log/slog"
	"maps"
	"os"
	"os/user"
	"reflect"
	"slices"
	"strconv"
	"time"

	"github.com/meshd/meshd/agent/changes"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// planGap is the least time between two plans, so that changes in quick succession
	// make one plan.
	planGap = 20 * time.Millisecond
	// socketRetry is the wait before a socket that could not be opened is tried again.
	socketRetry = time.Second
)

// planned is the result of the last plan, for status.
type planned struct {
	config    proxy.Config // the newest valid plan; never modified
	position  catalog.Position
	problems  []plan.Problem
	refused   string // why the newest plan is not in force
	listeners []ListenerStatus
}

// planner makes the plan of the host's proxy, and passes it on with the certificates and
// the sockets. It belongs to the goroutine of planProxy.
type planner struct {
	h       *host
	sockets sockets

	// The last inputs and results, to notice changes.
	inputs plan.Inputs
	config proxy.Config // the newest valid plan
	made   bool         // there is one
	logged []plan.Problem
	leaves []*ca.Leaf
	passed map[string]*os.File
}

// planProxy keeps the plan, the certificates and the sockets of the host's proxy up to
// date, until ctx ends.
func (h *host) planProxy(ctx context.Context) error {
	p := &planner{h: h, sockets: newSockets(h.log)}
	defer p.sockets.close()
	var retry changes.Signal
	timer := time.AfterFunc(socketRetry, retry.Announce)
	defer timer.Stop()
	return changes.Follow(func(ctx context.Context) {
		p.passPlan(ctx)
		p.passKeys(ctx)
		if p.passSockets(ctx) {
			timer.Reset(socketRetry)
		}
		select {
		case <-ctx.Done():
		case <-time.After(planGap):
		}
	}, h.registry.Changed, h.view.Changed, h.leaves.Changed, h.feed.Changed, retry.Next)(ctx)
}

// passPlan makes a new plan if an input changed, and passes it on if it differs.
func (p *planner) passPlan(ctx context.Context) {
	h := p.h
	in := plan.Inputs{
		TrustDomain: h.trustDomain(), Bundle: h.roots(), Zone: h.cfg.Zone, MeshListen: h.cfg.meshListen(),
		AccessLog: h.cfg.Proxy.AccessLog, Limits: h.cfg.Proxy.Limits, Definitions: h.registry.Definitions(), View: h.view.Snapshot(),
	}
	in.Places = placesOf(in.Definitions)
	if p.made && reflect.DeepEqual(in.Places, p.inputs.Places) && in.View == p.inputs.View && in.Bundle.Equal(p.inputs.Bundle) && reflect.DeepEqual(in.Definitions, p.inputs.Definitions) {
		return
	}
	p.inputs = in
	config, problems := plan.Build(in)
	refused := ""
	if err := config.Validate(); err != nil {
		refused = err.Error()
	} else if !p.made || !reflect.DeepEqual(config, p.config) {
		p.config, p.made = config, true
		if err := h.feed.SetPlan(h.cfg.Proxy.ID, config); err != nil {
			refused = err.Error()
		}
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if refused != "" && refused != h.planned.refused {
		h.log.ErrorContext(ctx, "the newest plan is unusable; the one before stays in force", slog.String("cause", refused))
	}
	if _, connected := h.view.Age(); connected { // before the first connection everything is missing
		for _, one := range problems {
			if !slices.Contains(p.logged, one) {
				level := slog.LevelWarn
				if one.Waiting {
					level = slog.LevelInfo
				}
				h.log.Log(ctx, level, "left out of the plan", slog.String("where", one.Where), slog.String("what", one.What))
			}
		}
		p.logged = problems
	}
	h.planned.config, h.planned.position, h.planned.problems, h.planned.refused = p.config, config.Position, problems, refused
}

// passKeys passes the certificates on if they changed.
func (p *planner) passKeys(ctx context.Context) {
	leaves := p.h.leaves.Services()
	if p.leaves != nil && slices.Equal(leaves, p.leaves) {
		return
	}
	p.leaves = leaves
	if err := p.h.feed.SetKeys(p.h.cfg.Proxy.ID, leaves); err != nil {
		p.h.log.ErrorContext(ctx, "certificates can't be passed to the proxy", slog.Any("error", err))
	}
}

// passSockets opens the listening sockets of the plan and passes them on if they
// changed. It reports whether one can't be opened.
func (p *planner) passSockets(ctx context.Context) (failed bool) {
	h := p.h
	pids := []int{}
	for _, s := range h.feed.Status() {
		pids = append(pids, s.PID)
	}
	var offered map[string]*os.File
	if slices.ContainsFunc(p.config.Listeners, func(l proxy.Listener) bool { return p.sockets.open[l.Name] == nil }) {
		var err error
		if offered, err = h.feed.Sockets(h.cfg.Proxy.ID); err != nil {
			h.log.ErrorContext(ctx, "sockets of the proxy can't be taken over", slog.Any("error", err))
		}
	}
	failed = p.sockets.update(ctx, p.config.Listeners, offered, pids)
	if !maps.Equal(p.passed, p.sockets.open) {
		if err := h.feed.SetSockets(h.cfg.Proxy.ID, p.sockets.open); err != nil {
			h.log.ErrorContext(ctx, "sockets can't be passed to the proxy", slog.Any("error", err))
		}
		p.passed = maps.Clone(p.sockets.open)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.planned.listeners = p.sockets.list()
	return failed
}

// reportApplied reports to the servers what the proxies run.
func (h *host) reportApplied(context.Context) {
	reports := map[string]view.Applied{}
	for _, s := range h.feed.Status() {
		if s.Applied.IsZero() && s.Refused == "" {
			continue
		}
		// If a proxy has several processes, the newest active one counts. The closed
		// connections are those of all.
		a, seen := reports[s.Proxy]
		if !seen || s.State == feed.Active {
			a = view.Applied{Proxy: s.Proxy, Position: s.Applied, Refused: s.Refused, RefusedPosition: s.RefusedPosition, Closed: a.Closed}
		}
		a.Closed += s.Closed
		reports[s.Proxy] = a
	}
	for _, a := range reports {
		h.view.ReportApplied(a)
	}
}

// placesOf returns the users that workloads name.
func placesOf(definitions []catalog.Definition) map[string]plan.Place {
	users := map[string]plan.Place{}
	for _, d := range definitions {
		name := d.Workload.User
		if name == "" {
			continue
		}
		number := name
		if found, err := user.Lookup(name); err == nil {
			number = found.Uid
		}
		place := plan.Place{Problem: "its workload is of user " + name + ", whom this host does not have"}
		if uid, err := strconv.ParseUint(number, 10, 32); err == nil {
			place = plan.Place{Workload: &proxy.Workload{User: new(uint32(uid))}}
		}
		users[d.Ref().String()+"/"+d.InstanceID()] = place
	}
	return users
}
