//go:build linux

package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/plan"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/observation"
	"github.com/meshd/meshd/proxy/feed"
)

// awaitRegistration waits until the services are registered and have certificates, and reports which ones are captured.
func (a acceptance) awaitRegistration(ctx context.Context, all []catalog.Definition, r *Result) error {
	var registered, captured []string

	for _, d := range all {
		if d.InstanceID() != d.Name {
			continue // written by hand
		}

		status, err := a.awaitAccepted(ctx, d)
		if err != nil {
			return fmt.Errorf("%w; the service files were kept, so fix the problem and run the command again, or remove the service", err)
		}

		name := d.Ref().Short()
		registered = append(registered, name)

		if !hasCaller(*status.Capture, d) {
			r.notef("Warning: %s is not captured: %s", name, a.whyNoRules(status, d))
		} else if gap := a.captureGap(ctx, status, d); gap != "" {
			r.notef("Warning: calls from %s may bypass the mesh: %s", name, gap)
		} else {
			captured = append(captured, name)
		}
	}

	if len(registered) > 0 {
		r.notef("Registered %s.", ServiceList(registered))
	}
	if len(captured) > 0 {
		r.notef("Traffic capture is on for %s, and no application needs a restart.", ServiceList(captured))
	}
	return nil
}

// awaitAccepted waits until a service is in effect, and returns the agent's status at that time.
func (a acceptance) awaitAccepted(ctx context.Context, d catalog.Definition) (status localapi.Status, err error) {
	path := servicePath(a.host.config, d.Ref())
	await := func(needsRules bool) error {
		return a.machine.awaitStatus(ctx, a.host.config, d.Ref(), func(current localapi.Status) error {
			status = current
			if needsRules && a.ignoresContainer(d) {
				return finalError{fmt.Errorf("%s is not captured: %s", d.Ref().Short(), a.whyNoRules(status, d))}
			}
			return acceptedProblem(status, path, d, needsRules)
		})
	}

	// A container has rules only while it runs. A unit always has them.
	listening := slices.ContainsFunc(a.host.report.Listeners, func(l observation.Listener) bool {
		return l.Workload() == d.Workload
	})

	err = await(d.Workload.ExactUnit != "" || d.Workload.Container != "" && listening)
	if err != nil || hasCaller(*status.Capture, d) {
		return status, err
	}

	// The status lags behind the definitions, but a preview shows whether rules or a failure are still to come.
	preview, err := a.machine.previewCapture(ctx, a.host.config)
	if err == nil && (hasCaller(preview.Status, d) || captureFailure(preview.Status, d.Ref()) != nil) {
		err = await(true)
	}
	return status, err
}

// acceptedProblem returns why an accepted service is not in effect, or nil.
func acceptedProblem(status localapi.Status, path string, d catalog.Definition, needsRules bool) error {
	if err := fileProblem(status, path); err != nil {
		return err
	}

	instance := findInstance(status, d.Ref())
	switch {
	case instance == nil:
		return errors.New("the agent has not loaded the file yet")
	case status.Capture == nil:
		return errors.New("traffic capture is off")
	case status.Capture.Mode != capture.On:
		return errors.New("traffic capture is unconfirmed, and will roll back")
	}

	if err := captureFailure(*status.Capture, d.Ref()); err != nil {
		return err
	}
	if needsRules && !hasCaller(*status.Capture, d) {
		hostFailure := captureFailure(*status.Capture, catalog.Name{})
		return cmp.Or(hostFailure, errors.New("its capture rules are not loaded yet"))
	}

	return cmp.Or(registrationProblem(status, d.Ref(), *instance), proxyProblem(status, d))
}

func hasCaller(status capture.Status, d catalog.Definition) bool {
	return slices.ContainsFunc(status.Callers, func(c capture.Caller) bool { return c.BelongsTo(d) })
}

// captureFailure returns the first serious problem of a service, or of the host if the name is zero.
func captureFailure(status capture.Status, name catalog.Name) error {
	for _, problem := range status.Problems {
		if problem.Service == name && !problem.Harmless {
			return errors.New(problem.Text)
		}
	}
	return nil
}

// proxyProblem returns why the proxy wouldn't receive the connections that a service's rules redirect, or nil.
func proxyProblem(status localapi.Status, d catalog.Definition) error {
	running := slices.ContainsFunc(status.Proxies, func(p feed.ProxyStatus) bool { return p.State == feed.Active })

	for _, caller := range status.Capture.Callers {
		switch {
		case !caller.BelongsTo(d):
		case !running:
			return errors.New("mesh-proxy is not running")
		case len(listenersOf(status, caller)) == 0:
			return fmt.Errorf("mesh-proxy is not listening for its calls on port %d", caller.Port)
		}
	}
	return nil
}

// listenersOf returns the names of the proxy's open listeners for a caller.
func listenersOf(status localapi.Status, caller capture.Caller) (names []string) {
	for _, listener := range status.Listeners {
		address, err := netip.ParseAddrPort(listener.Address)
		if err == nil && address.Port() == caller.Port && (listener.Open || listener.Held) {
			names = append(names, listener.Name)
		}
	}
	return names
}

// ignoresContainer reports whether the engine was installed after the join. Discovery still proposes its containers.
func (a acceptance) ignoresContainer(d catalog.Definition) bool {
	return d.Workload.Container != "" && a.host.config.Containers == nil
}

// whyNoRules explains why a registered service has no capture rules, although nothing has failed.
func (a acceptance) whyNoRules(status localapi.Status, d catalog.Definition) string {
	switch {
	case d.Workload.Container == "":
		return "its definition matches no running process"
	case a.ignoresContainer(d):
		return "the agent is not set up for containers; to set it up, run: sudo meshd join --discover"
	}

	for _, source := range status.Sources {
		if source.Error != "" {
			return fmt.Sprintf("the agent has not found its container, and cannot query %s: %s", source.Name, source.Error)
		}
	}

	return fmt.Sprintf("container %s is stopped, or the agent cannot see its cgroup; to verify it, "+
		"run this command again while the container is running", d.Workload.Container)
}

// captureGap returns why a service's loaded rules may miss some of its calls, or "".
func (a acceptance) captureGap(ctx context.Context, status localapi.Status, d catalog.Definition) string {
	for _, problem := range status.Capture.Problems {
		if problem.Service == d.Ref() || problem.Service.IsZero() && !problem.Harmless {
			return problem.Text
		}
	}

	for _, caller := range status.Capture.Callers {
		if !caller.BelongsTo(d) {
			continue
		}

		gap := cmp.Or(a.cgroupGap(ctx, d.Workload.ExactUnit, caller), a.processGap(caller, listenersOf(status, caller)))
		if gap != "" {
			return gap
		}
	}
	return ""
}

// cgroupGap returns why a unit's processes may be outside the cgroup that its rules match, or "".
func (a acceptance) cgroupGap(ctx context.Context, unit string, caller capture.Caller) string {
	if unit == "" {
		return ""
	}

	shown, err := a.machine.Exec(ctx, "systemctl", "show", "--property=MainPID,PAMName", unit)
	if err != nil {
		return "cannot inspect its unit: " + err.Error()
	}

	properties := capture.ParseUnitProperties(shown)
	pid, _ := strconv.Atoi(properties["MainPID"]) // 0 while the unit is stopped
	if pid == 0 && properties["PAMName"] != "" {
		return "its unit opens a PAM session, which can move its processes out of the unit's cgroup"
	}

	for _, group := range procnet.Cgroups(pid) {
		path, isV2 := strings.CutPrefix(group, ":")
		if isV2 && !strings.HasPrefix(path+"/", caller.Cgroup+"/") {
			return fmt.Sprintf("its main process %d has left the unit's cgroup for %q", pid, path)
		}
	}
	return ""
}

// processGap describes a process in the caller's cgroup that its rules don't apply to, or returns "".
func (a acceptance) processGap(caller capture.Caller, listeners []string) string {
	for _, process := range capture.Processes(caller.Cgroup) {
		network, err := netns.At(procnet.Path(process.PID, "ns/net"))
		covered := slices.ContainsFunc(listeners, func(name string) bool { return plan.IsCapturedIn(name, network.Name()) })

		switch {
		case errors.Is(err, netns.ErrGone):
		case err != nil:
			return "cannot inspect its processes: " + err.Error()
		case !covered && hasRoutes(process.PID):
			return fmt.Sprintf("its process %d is in another network namespace, which has no rules for it", process.PID)
		case network.Name() == "" && process.IsOneOf(a.host.config.Capture.ExcludeUsers):
			return fmt.Sprintf("the user of its process %d is in capture.exclude_users", process.PID)
		}
	}
	return ""
}

// hasRoutes reports whether a process can reach anything but loopback. A sandbox, such as a browser's, can't.
func hasRoutes(pid int) bool {
	for _, file := range []string{"net/route", "net/ipv6_route"} {
		routes, _ := os.ReadFile(procnet.Path(pid, file)) // the process may have exited, or IPv6 may be off

		for line := range strings.Lines(string(routes)) {
			fields := strings.Fields(line)
			if !slices.Contains(fields, "Iface") && !slices.Contains(fields, "lo") {
				return true
			}
		}
	}
	return false
}
