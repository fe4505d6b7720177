package problems

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/envoy"
	"github.com/meshd/meshd/proxy/feed"
	"github.com/meshd/meshd/proxy/flow"
)

const (
	// stuckAge is how long the agent's own work may take before that is a problem.
	stuckAge = 15 * time.Second
	// silentQueries is how many queries in a row a proxy may miss.
	silentQueries = 3
)

// startWatchdog calls report unless done is called within stuckAge. It exists because calls to a hung
// file system can't be interrupted. Once done returns, report isn't running.
func startWatchdog(report func()) (done func()) {
	reported := make(chan struct{})
	timer := time.AfterFunc(stuckAge, func() {
		defer close(reported)
		report()
	})
	return func() {
		if !timer.Stop() {
			<-reported
		}
	}
}

// probeProxies calls Config.Ask and records whether a proxy fails to respond. Envoy is exempt, because it gets no queries. So are hung
// old processes, which the feed ends.
func (r *Reporter) probeProxies(ctx context.Context, q flow.Query) (answers []flow.Answer, err error) {
	asked := time.Now()
	for range silentQueries {
		owed := len(slices.DeleteFunc(r.cfg.Proxies.Status(), func(p feed.ProxyStatus) bool {
			return p.Program != "" || p.Unresponsive
		}))
		if answers, err = r.cfg.Ask(ctx, q); err != nil {
			return nil, err
		}
		for _, a := range answers {
			if a.Done {
				owed--
			}
		}
		if owed <= 0 {
			r.unanswered.Store(nil)
			return answers, nil
		}
	}
	r.unanswered.Store(&asked)
	return answers, nil
}

// addSilentProxy reports a proxy that hangs while no plan is pending. The problem lasts until the proxy is replaced.
func (r *Reporter) addSilentProxy(all *List) {
	asked := r.unanswered.Load()
	if asked != nil && slices.ContainsFunc(r.cfg.Proxies.Status(), func(p feed.ProxyStatus) bool { return p.Since.Before(*asked) }) {
		all.Add(catalog.ProblemPlan, causes.ProxyHung, catalog.SeverityError, "",
			"mesh-proxy is not responding to the agent → systemctl restart mesh-proxy")
	}
}

// addRejectedProxy reports a proxy that runs as a user other than proxy.user. Such a proxy looks healthy
// to systemd, but keeps enforcing its old intentions.
func (r *Reporter) addRejectedProxy(all *List) {
	const retry = time.Minute // Envoy waits up to half this long between attempts
	if uid, at := r.cfg.Proxies.TurnedAway(); time.Since(at) < retry && len(r.cfg.Proxies.Status()) == 0 {
		all.Add(catalog.ProblemPlan, "proxy-rejected", catalog.SeverityError, "",
			"the agent rejected a proxy running as user %d, so that proxy receives no updates → run it as %s, or fix proxy.user in agent.hcl", uid, r.cfg.ProxyUser)
	}
}

// addLostSockets reports agent sockets whose files have been deleted, which their listeners can't detect.
func (r *Reporter) addLostSockets(all *List) {
	if !system.Linux {
		return // a named pipe can't be deleted, and a stat would connect to it
	}
	look := func(path, who string, severity catalog.Severity) {
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			all.AddAbout(path, catalog.ProblemDisk, "socket-missing", severity, "",
				"the socket %s is missing, so %s cannot reach the agent → systemctl restart meshd-agent", path, who)
		}
	}
	look(r.cfg.APISocket, "meshctl", catalog.SeverityWarning)
	look(r.cfg.ProxySocket, "a restarted mesh-proxy", catalog.SeverityWarning)
	if r.cfg.WorkloadSocket != "" {
		look(r.cfg.WorkloadSocket, "workloads", catalog.SeverityError)
	}
}

// addSlowEnvoy reports an Envoy that would keep denied connections open for too long. The drain time
// can be set only on Envoy's command line.
func (r *Reporter) addSlowEnvoy(all *List) {
	for _, p := range r.cfg.Proxies.Status() {
		if p.Program != catalog.ProgramEnvoy {
			continue
		}
		line, _ := os.ReadFile("/proc/" + strconv.Itoa(p.PID) + "/cmdline") // not visible if Envoy is in a separate PID namespace
		if drain := envoy.DrainTime(strings.Split(string(line), "\x00")); len(line) > 0 && drain > envoy.MaxDrain {
			all.Add(catalog.ProblemPlan, "slow-drain", catalog.SeverityError, "",
				"Envoy takes %s to close existing connections that are no longer allowed → start Envoy with --drain-time-s 2 --drain-strategy immediate", catalog.Duration(drain))
		}
	}
}

// NoProxy returns the message for a host with no attached proxy, including what to check. program is as in catalog.NodeStatus.
func NoProxy(program string) string {
	if program == catalog.ProgramEnvoy {
		return "Envoy is not connected to the agent → check its log, and see meshctl envoy bootstrap"
	}
	return "mesh-proxy is not connected to the agent → systemctl status mesh-proxy"
}
