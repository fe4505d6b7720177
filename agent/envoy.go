package agent

import (
	"context"
	"log/slog"
	"net"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
)

// XDS holds the entry points of package proxy/xds. The main package passes them in, so that binaries
// that only talk to an agent do not link Envoy's API.
type XDS struct {
	Envoy     func(ctx context.Context, l net.Listener, from *feed.Server, meshAddress func() string, log *slog.Logger) error
	Proxyless func(grpc.ServiceRegistrar, *feed.Server, func(context.Context) (spiffe.ID, error), *slog.Logger)
}

// UseXDS enables the agent to serve Envoy and proxyless gRPC clients. Call it before Run. It is required if proxy.program is envoy.
func (a *Agent) UseXDS(x XDS) { a.xds = x }

func (p Proxy) isEnvoy() bool { return p.Program == catalog.ProgramEnvoy }

func (p Proxy) validateProgram(problems *catalog.Problems) {
	switch {
	case p.Program != "" && p.Program != "mesh-proxy" && !p.isEnvoy():
		problems.Add("proxy.program", "unknown value %q: must be mesh-proxy or envoy", p.Program)
	case p.isEnvoy() && p.Supervise:
		problems.Add("proxy.supervise", "the agent cannot supervise Envoy: remove this setting and run Envoy as a separate service")
	}
}

// program returns the proxy type that is reported to the servers.
func (p Proxy) program() string {
	if p.isEnvoy() {
		return catalog.ProgramEnvoy
	}
	return ""
}

// serveProxy serves the proxy's socket until ctx is done, using the configured proxy's protocol.
func (h *host) serveProxy(ctx context.Context, l net.Listener) error {
	if h.cfg.Proxy.isEnvoy() {
		return h.xds.Envoy(ctx, l, h.feed, h.meshAddress, h.log)
	}
	return h.feed.Run(ctx, l)
}
