package agent

import (
	"context"
	"net"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/system"
)

// part is a concurrent task of a running agent. It starts with the agent, blocks until ctx is done,
// and returns nil once its own goroutines have exited. An error stops the agent.
//
// A part that is a separate package has a Run method, and its Config is built in wiring.go. The other parts connect
// packages: changes.Follow calls a function immediately and after every change to its sources.
type part = func(ctx context.Context) error

// parts returns the parts that run from startup, even on a host that can't join yet.
func (h *host) parts(feed, local net.Listener) []part {
	api := localapi.New(h.apiConfig())
	all := []part{
		func(ctx context.Context) error { return h.serveProxy(ctx, feed) },
		func(ctx context.Context) error {
			return api.Run(ctx, guardedListener{Listener: local, allows: h.access.api})
		},
		h.oldProxies.Run,
		h.telemetry.Run,
		api.ServeReady,
		h.services.Run,
		h.checks.Run,
		h.exposed.Run,
		h.prober.Run,
		h.topics.uses.Run,
		h.capture.Run,
		h.discovery.run,
		h.stages.Run,
		h.leases.Run,
		changes.Follow(h.updateCapture, h.stages.Changed, h.services.Changed, h.view.SettingsChanged, h.view.ListingChanged),
		changes.PollWhile(captureInterval, 0, h.pollCapture, h.capture.Changed),
		changes.Follow(h.transparent.follow, h.stages.Changed, h.services.Changed, h.view.SettingsChanged, h.view.ListingChanged),
		changes.PollWhile(captureInterval, 0, h.transparent.Update, h.transparent.Changed),
		func(ctx context.Context) error { return h.checks.SaveStates(ctx, h.dir) },
	}
	if h.cfg.Machine == nil {
		all = append(all, h.reloadOnHangup)
	}
	if h.cfg.WorkloadAPI != nil {
		all = append(all, h.serveWorkloads)
	}
	if h.cfg.DNS != nil {
		all = append(all, h.serveDNS)
	}
	if h.cfg.Machine == nil && system.Linux {
		all = append(all, h.hostChecks.resolverPart(h.cfg.DNS))
	}
	if h.consulNames != nil {
		all = append(all, h.consulNames.Run)
	}
	if h.deployments != nil {
		all = append(all, h.deployments.Run)
	}
	if h.cfg.Proxy.Supervise {
		p := h.cfg.Proxy
		process := proxyhost.Process{Binary: p.Binary, Socket: p.Socket, ID: p.ID, StateDir: p.StateDir, Metrics: p.Metrics}
		all = append(all, func(ctx context.Context) error { return proxyhost.Supervise(ctx, h.log, process) })
	}
	return all
}

// joinedParts returns the parts that need the host's identity or the servers.
func (h *host) joinedParts() []part {
	// This must precede the first plan, or an already running proxy would lose the keys that haven't been requested yet.
	h.identity.Want(h.services.Definitions())
	h.registrar.Store(newRegistrar(h))
	all := []part{
		h.view.Run,
		h.identity.Run,
		h.syncer.Run,
		h.outage.Run,
		h.registrar.Load().run,
		changes.Follow(updateTopics(h), h.services.Changed, h.view.SettingsChanged, h.view.DirectoryChanged, h.topics.uses.Changed,
			h.topics.changed.Next, h.capture.Changed, h.transparent.Changed, h.stages.Changed, h.reregister.Next),
		changes.Follow(watchPlannedHealth(h), h.checks.Changed),
		changes.Follow(watchExclusions(h), h.view.SettingsChanged),
		changes.Follow(watchSite(h), h.view.SettingsChanged),
		h.proxy.Run,
		changes.Follow(h.announceProxies(), h.feed.Changed),
		changes.Follow(h.retryRefused(), h.view.SettingsChanged, h.syncer.Changed),
		h.problems.Run,
		h.telemetry.AnswerQueries,
	}
	if h.cfg.Machine == nil {
		all = append(all, h.watchAddress)
	}
	return all
}
