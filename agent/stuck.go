package agent

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// stuckAge is how long the agent's own work may take before that is a problem.
	stuckAge = 15 * time.Second
	// silentQueries is how many queries in a row a proxy may miss.
	silentQueries = 3
)

// ifStuck calls tell unless done is called within stuckAge. Nothing can interrupt a call to a file
// system that hangs. After done, tell is over.
func ifStuck(tell func()) (done func()) {
	told := make(chan struct{})
	timer := time.AfterFunc(stuckAge, func() {
		defer close(told)
		tell()
	})
	return func() {
		if !timer.Stop() {
			<-told
		}
	}
}

// probeLevel is the first feature level whose proxies respond to every query.
const probeLevel = 4

// probeProxies is askProxies, and notes whether one of them stays silent. An older one may not know the query.
func (h *host) probeProxies(ctx context.Context, q flow.Query) (answers []flow.Answer, err error) {
	asked := time.Now()
	for range silentQueries {
		owed := len(slices.DeleteFunc(h.feed.Status(), func(p feed.ProxyStatus) bool {
			return p.FeatureLevel < probeLevel || p.Program != ""
		}))
		if answers, err = h.telemetry.Ask(ctx, q); err != nil {
			return nil, err
		}
		for _, a := range answers {
			if a.Done {
				owed--
			}
		}
		if owed <= 0 {
			h.unanswered.Store(nil)
			return answers, nil
		}
	}
	h.unanswered.Store(&asked)
	return answers, nil
}

// addSilentProxy adds a proxy that hangs while no plan is due, until it is replaced.
func (h *host) addSilentProxy(all *problemList) {
	asked := h.unanswered.Load()
	if asked != nil && slices.ContainsFunc(h.feed.Status(), func(p feed.ProxyStatus) bool { return p.Since.Before(*asked) }) {
		all.add(catalog.ProblemPlan, catalog.SeverityError, "", "mesh-proxy does not answer the agent → systemctl restart mesh-proxy")
	}
}

// addTurnedAway adds a proxy that runs as another user than proxy.user. It looks sound to
// systemd, and goes on with the intentions that it had.
func (h *host) addTurnedAway(all *problemList) {
	const retry = time.Minute // Envoy waits for up to half of it between attempts
	if uid, at := h.feed.TurnedAway(); time.Since(at) < retry && len(h.feed.Status()) == 0 {
		all.add(catalog.ProblemPlan, catalog.SeverityError, "",
			"the agent turns away a proxy of user %d, which therefore gets no changes → run it as %s, or correct proxy.user in agent.hcl", uid, h.cfg.Proxy.User)
	}
}

// addLostSockets adds the agent's sockets that somebody has removed. Their listeners don't notice that.
func (h *host) addLostSockets(all *problemList) {
	if !system.Linux {
		return // nobody can remove a pipe, and a look at one connects to it
	}
	look := func(path, who string, severity catalog.Severity) {
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			all.add(catalog.ProblemDisk, severity, "", "the socket %s is gone: %s can't reach the agent → systemctl restart meshd-agent", path, who)
		}
	}
	look(h.cfg.Socket, "meshctl", catalog.SeverityWarning)
	look(h.cfg.Proxy.Socket, "the next mesh-proxy", catalog.SeverityWarning)
	if h.cfg.WorkloadAPI != nil {
		look(h.cfg.WorkloadAPI.WithDefaults().Socket, "workloads", catalog.SeverityError)
	}
}
