package agent

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"

	"google.golang.org/grpc"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/proxy/feed"
)

// XDS has the functions of package proxy/xds. The program passes them in, so that those who only
// talk to an agent don't link Envoy's API.
type XDS struct {
	Envoy     func(context.Context, net.Listener, *feed.Server, *slog.Logger) error
	Proxyless func(grpc.ServiceRegistrar, *feed.Server, func(context.Context) (spiffe.ID, error), *slog.Logger)
}

// UseXDS lets the agent serve Envoy and clients of gRPC. Call it before Run.
func (a *Agent) UseXDS(x XDS) { a.xds = x }

func (p Proxy) isEnvoy() bool { return p.Program == catalog.ProgramEnvoy }

func (p Proxy) validateProgram(problems *catalog.Problems) {
	switch {
	case p.Program != "" && p.Program != "mesh-proxy" && !p.isEnvoy():
		problems.Add("proxy.program", "%q is not known: write mesh-proxy or envoy", p.Program)
	case p.isEnvoy() && p.Supervise:
		problems.Add("proxy.supervise", "the agent doesn't start Envoy: remove this, and run Envoy as a service of its own")
	}
}

// program returns what the servers are told of the proxy.
func (p Proxy) program() string {
	if p.isEnvoy() {
		return catalog.ProgramEnvoy
	}
	return ""
}

// serveProxy serves the proxy's socket until ctx ends, in the protocol of its program.
func (h *host) serveProxy(ctx context.Context, l net.Listener) error {
	switch {
	case !h.cfg.Proxy.isEnvoy():
		return h.feed.Run(ctx, l)
	case h.xds.Envoy == nil:
		return errors.Join(errors.New("proxy.program: this program can't serve Envoy: run meshd agent"), l.Close())
	default:
		return h.xds.Envoy(ctx, l, h.feed, h.log)
	}
}

// addSlowEnvoy adds an Envoy that would keep denied connections open for long. Only its command
// line can set that.
func (h *host) addSlowEnvoy(all *problemList) {
	for _, p := range h.feed.Status() {
		if p.Program != catalog.ProgramEnvoy {
			continue
		}
		line, _ := os.ReadFile("/proc/" + strconv.Itoa(p.PID) + "/cmdline") // hidden if Envoy has processes of its own
		if drain := envoy.DrainTime(strings.Split(string(line), "\x00")); len(line) > 0 && drain > envoy.MaxDrain {
			all.add(catalog.ProblemPlan, catalog.SeverityError, "",
				"a deny takes %s to cut open connections → start Envoy with --drain-time-s 2 --drain-strategy immediate", catalog.Duration(drain))
		}
	}
}

// NoProxy says that no proxy is attached, and where to look. program is as in catalog.NodeStatus.
func NoProxy(program string) string {
	if program == catalog.ProgramEnvoy {
		return "no Envoy is attached to the agent → see its log, and meshctl envoy bootstrap"
	}
	return "no mesh-proxy is attached to the agent → systemctl status mesh-proxy"
}
