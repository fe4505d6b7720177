package agent

import (
	"context"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/problems"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/telemetry"
	"github.com/meshd/meshd/agent/telemetry/flowstore"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/proxy"
)

// This file connects the agent's packages: each function returns one package's Config. No package receives the host itself.

func (h *host) proxyConfig() proxyhost.Config {
	cfg, leaves := h.cfg, h.identity.Leaves()
	return proxyhost.Config{
		Log: h.log, Dir: h.dir, ID: cfg.Proxy.ID, Envoy: cfg.Proxy.isEnvoy(), Feed: h.feed, Lost: h.losses.Add, GatewaysDir: cfg.GatewaysDir,
		Settings: plan.Inputs{
			Zone: cfg.Zone, MeshListen: cfg.meshListen(), AccessLog: cfg.Proxy.AccessLog, Limits: cfg.Proxy.Limits, Tracing: cfg.Tracing.Plan(),
			RouteMetrics: cfg.Metrics.RouteLabel,
		},
		Identity: h.identity, View: h.view, Leaves: h.identity.Traefik().ProxyLeaves, HasCertificate: h.identity.HasCertificate,
		Services: func() *source.Snapshot { return withRoles(h.services.Snapshot(), h.checks) },
		Places:   func(services *source.Snapshot) map[string]plan.Place { return placesWithTraefik(h, services) },
		Uses:     h.topics.inUse, Listing: h.topics.listing,
		SwappedPorts: h.capture.SwappedPorts,
		Dialed:       func() map[string]*proxy.DialedAddresses { return dialedRules(h).Plan() },
		CaptureRules: h.transparent.captureRules, EgressTopics: h.topics.egressTopics, Offline: h.roles.offline, Stages: h.stages,
		Triggers: []changes.Source{
			h.services.Changed, h.plannedHealth.Next, h.view.SettingsChanged, h.topics.uses.Changed, h.capture.Changed, leaves.Changed, h.identity.RootsChanged, h.identity.FilesChanged,
			h.transparent.Changed, h.roles.connectionChanged, h.clone.changed.Next, h.outage.Changed, h.reregister.Next, h.stages.Changed,
			h.identity.Traefik().Changed,
		},
		Suspended: h.clone.rejected.Load,
		Metrics:   cfg.Proxy.Metrics,
		NoSockets: cfg.Machine != nil,
		Node:      cfg.NodeName,
		Ready:     func(services *source.Snapshot) map[string]bool { return readyInstances(h, services) },
	}
}

func (h *host) telemetryConfig(flows *flowstore.Store) telemetry.Config {
	cfg, address := h.cfg, h.cfg.Metrics.Address
	if address == metricsOff {
		address = ""
	}
	return telemetry.Config{
		Log: h.log, Node: cfg.NodeName, Zone: cfg.Zone, Version: cfg.Version, Started: h.started, OptedIn: cfg.Discover,
		Address: address, ProxyMetrics: cfg.Proxy.Metrics, Tracing: cfg.Tracing, Envoy: cfg.Proxy.isEnvoy(),
		Collector: hostCollector{h}, Flows: flows, Identity: h.identity, Proxies: h.feed, OldProxies: h.oldProxies, Services: h.services.Snapshot,
		Discovery: h.discovery.report, TestPaths: h.discovery.testPaths, FindUpstreams: h.discovery.findUpstreams,
	}
}

func (h *host) problemsConfig() problems.Config {
	cfg, workloadSocket := h.cfg, ""
	if cfg.WorkloadAPI != nil {
		workloadSocket = cfg.WorkloadAPI.WithDefaults().Socket
	}
	return problems.Config{
		Log: h.log, Dir: h.dir, DataDir: cfg.DataDir, ServicesDir: cfg.ServicesDir, ProxyProgram: cfg.Proxy.Program, ProxyUser: cfg.Proxy.User,
		APISocket: cfg.Socket, ProxySocket: cfg.Proxy.Socket, WorkloadSocket: workloadSocket, MaxTopics: maxTopics,
		View: h.view, Proxies: h.feed, Planner: h.proxy, Ask: h.telemetry.Ask,
		Definitions: h.services.Definitions, Registration: h.syncer.Status, FaultyLeaves: h.identity.Leaves().Faulty,
		Others: []func() []catalog.Problem{
			func() []catalog.Problem { return h.losses.Problems(h.feed.Status()) },
			h.dnsProblems, h.identity.Problems,
			func() []catalog.Problem { return problems.Files(h.registry) },
			h.sourceProblems, h.telemetry.Problems, h.captureProblems,
			h.connectProblems, h.exposed.Problems, deploymentProblems(h.deployments), h.hostChecks.warnings,
			func() []catalog.Problem { return traefikProblems(h) },
			func() []catalog.Problem { return datacenterProblems(h.cfg, h.services.Snapshot(), h.view.Snapshot()) },
			h.discovery.observer.Problems, // last, because servers keep only the first few
		},
		Triggers: []changes.Source{
			h.proxy.Planned, h.syncer.Changed, h.registry.Changed, h.discovery.observer.ProblemsChanged, h.losses.Changed,
		},
	}
}

func (h *host) apiConfig() localapi.Config {
	return localapi.Config{
		Log: h.log, Node: h.cfg.NodeName, Envoy: h.cfg.Proxy.isEnvoy(), ReadyAddress: h.cfg.ReadyAddress,
		Services: h.services, View: h.view, Proxies: h.feed, Planner: h.proxy, Telemetry: h.telemetry, Commands: &h.commands,
		Capture: observedCapture{h.capture, h.discovery.observer}, Discovery: h.discovery.report, OldProxies: h.oldProxies,
		Status: h.status, TrustDomain: h.identity.TrustDomain, Registration: h.syncer.Status,
		Settings: func() any { return h.cfg.settings() }, Topics: func() any { return h.topics.viewContent() },
		ResolveWorkload: h.cfg.resolve, PlanCapture: h.planCapture, PostponeClosing: h.stages.PostponeClosing,
		PreviewAdoptions: func(ctx context.Context, query localapi.AdoptionQuery) (localapi.AdoptionPreview, error) {
			return previewAdoptions(ctx, h, query)
		},
		ReportCheck: h.checks.Report, CaptureOn: h.turnCaptureOn, Leave: h.leave, PreShutdown: h.departure.drain,
	}
}
