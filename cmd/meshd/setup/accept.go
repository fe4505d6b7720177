//go:build linux

package setup

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/shell"
)

const capturePath = "/v1/agent/capture"

// acceptance builds the plan that turns proposals into services.
type acceptance struct {
	*Plan

	host discoveredHost
}

// Accept plans to define the chosen proposals, or all that the node may run, and to turn on traffic capture. It also completes
// an interrupted run. Without force, it refuses if that could make a call fail. The proposals are sent to Progress for review.
func (m Machine) Accept(ctx context.Context, choices []Choice, force bool) (*Plan, error) {
	p, err := m.newPlan(Host)
	if err != nil {
		return nil, err
	}

	h, err := m.readDiscovered(ctx)
	if err != nil {
		return nil, err
	}

	a := acceptance{Plan: p, host: h}
	added, err := a.review(choices)
	if err != nil {
		return nil, err
	}

	all := slices.DeleteFunc(definitionsIn(h.files), func(d catalog.Definition) bool { return !d.Adoptable })
	all = append(all, added...)
	if len(all) == 0 {
		return p, nil
	}

	var stages stageReview
	if len(added) > 0 || !a.captureIsOn() {
		preview, err := m.previewCapture(ctx, h.config)
		if err != nil {
			return nil, err
		}

		stages = a.reviewStages(ctx, added, preview)
		if err := p.refuseRisks(slices.Concat(a.risks(added, preview), stages.risks), force); err != nil {
			return nil, err
		}
	}

	for _, warning := range stages.warnings {
		p.notef("Warning: %s", warning)
	}
	for _, port := range stages.closing {
		p.notef("Port %d belongs to a closed service, so it closes once its direct connections have ended, or after %s.", port, m.Timeout)
	}

	// The definitions come last, because the servers may route calls as soon as they are registered.
	a.turnCaptureOn()
	if err := a.installDropIns(ctx, all, added); err != nil {
		return nil, err
	}
	if err := a.grantRawSockets(); err != nil {
		return nil, err
	}
	if err := a.writeDefinitions(added); err != nil {
		return nil, err
	}

	// A problem with an earlier service must not fail the new ones.
	awaited := added
	if len(added) == 0 {
		awaited = all
	}

	p.finish = func(ctx context.Context, r *Result) error {
		register := func() error { return a.awaitRegistration(ctx, awaited, r) }
		if len(stages.closing) == 0 {
			return register()
		}

		return a.closeWhenIdle(ctx, stages.closing, r, register)
	}
	return p, nil
}

// review shows the chosen proposals, and returns the ones that the node may run.
func (a acceptance) review(choices []Choice) ([]catalog.Definition, error) {
	h := a.host
	chosen, err := h.choose(choices)
	if err != nil {
		return nil, err
	}

	observed := h.report.Observed.Round(time.Second)
	if h.report.Overflowed {
		a.notef("Warning: this host had too many connections to observe them all, so some services may be missing.")
	}
	if len(chosen) == 0 {
		a.notef("There is nothing new to accept after %s of observation. A job is proposed once it has made a call.", observed)
		return nil, nil
	}

	var summary strings.Builder
	for _, d := range chosen {
		summary.WriteString(h.describe(d))
	}
	a.machine.Progress(fmt.Sprintf("Proposed services, after %s of observation:\n%s", observed, &summary))

	if h.status.Server.Server == "" || h.status.NodeRecord == nil {
		return nil, errors.New("cannot register services, because the agent is not connected to a server; nothing was changed: try again when it is")
	}

	var allowed []catalog.Definition
	var denied []string
	for _, d := range chosen {
		if h.status.NodeRecord.MayRun(d.Ref()) {
			allowed = append(allowed, d)
		} else {
			denied = append(denied, d.Ref().Short())
		}
	}
	if len(denied) == 0 {
		return allowed, nil
	}

	advice := fmt.Sprintf("node %s is not allowed to run %s yet; to allow that, run this on a server: %s",
		h.status.Node, ServiceList(denied), shell.Command("sudo meshctl nodes allow %s %s", h.status.Node, denied[0]))
	advice = strings.Join(append([]string{advice}, denied[1:]...), " ") // valid service names need no quoting

	acceptedBefore := slices.ContainsFunc(definitionsIn(h.files), func(d catalog.Definition) bool { return d.Adoptable })
	if len(choices) > 0 || len(allowed) == 0 && !acceptedBefore {
		return nil, errors.New("nothing was changed, because " + advice)
	}

	a.notef("Skipping some proposals, because %s", advice)
	return allowed, nil
}

func (a acceptance) captureIsOn() bool {
	return a.host.status.Capture != nil && a.host.status.Capture.Mode == capture.On
}

// risks describes the calls that the host's and the node's own settings would redirect or refuse once the definitions are added.
func (a acceptance) risks(added []catalog.Definition, preview capture.Plan) []string {
	h := a.host

	var risks []string
	if !a.captureIsOn() {
		for _, port := range preview.Protected {
			risks = append(risks, fmt.Sprintf("traffic capture would close port %d of %s, which is protected", port.Port, port.Service.Short()))
		}
		for _, caller := range preview.Callers {
			if len(caller.EgressPorts) > 0 {
				risks = append(risks, "traffic capture would start to enforce the egress ports of "+caller.Service.Short())
			}
		}
	}

	for _, d := range added {
		for _, call := range h.report.Inbound {
			if call.Outcome.MayWork() && hasPort(d, call.Destination.Port()) && slices.Contains(h.status.NodeRecord.IPs(), call.Destination.Addr()) {
				risks = append(risks, fmt.Sprintf("captured callers of %s on %s would need an intention at once, because the node lists the address %s",
					d.Ref().Short(), sourceText(call), call.Destination.Addr()))
			}
		}
	}

	return risks
}

func (a acceptance) turnCaptureOn() {
	a.ensure(entry{Kind: kindCapture, Name: agentUnit}, a.captureIsOn(), "turn on traffic capture", func(ctx context.Context) error {
		// Nothing is redirected or closed before a stage says so, so no trial period is needed.
		return a.machine.sendToAgent(ctx, a.host.config, http.MethodPost, capturePath+"/on", localapi.CaptureOn{}, new(capture.Status))
	})
}

// installDropIns plans the drop-ins that keep the units' identities when they restart.
func (a acceptance) installDropIns(ctx context.Context, all, added []catalog.Definition) error {
	// A new service's drop-in already exists if an earlier run was interrupted before the reload.
	reload := slices.ContainsFunc(added, func(d catalog.Definition) bool { return d.Workload.ExactUnit != "" })

	for _, d := range all {
		unit := d.Workload.ExactUnit
		if unit == "" {
			continue
		}

		shown, err := a.machine.Exec(ctx, "systemctl", "show", "--property="+capture.HookProperties, unit)
		if err != nil {
			return err
		}
		if err := capture.CheckHook(unit, shown); err != nil {
			return fmt.Errorf("%w; nothing was changed", err)
		}

		path := capture.UnitDropInPath(unit)
		first := len(a.steps)
		if err := a.dirs(filepath.Dir(path)); err != nil {
			return err
		}
		changed := a.update(path, capture.UnitDropInFor(shown))
		a.attribute(first, d.Ref())

		reload = reload || changed
	}

	if reload {
		a.reloadSystemd()
	}
	return nil
}

func (a acceptance) writeDefinitions(added []catalog.Definition) error {
	var claims manifest.HostClaims
	for _, file := range a.host.files {
		_ = claims.Add(file.path, []byte(file.text), file.definitions) // the agent reports existing conflicts
	}

	for _, d := range added {
		path := servicePath(a.host.config, d.Ref())
		if a.machine.exists(path) {
			return fmt.Errorf("%s already exists; nothing was changed: choose another name for %s", path, d.Ref().Short())
		}

		text := []byte(acceptedText(d))
		parsed, err := manifest.Definitions(path, text)
		if err != nil {
			return err
		}
		if err := claims.Add(path, text, parsed); err != nil {
			return err
		}

		first := len(a.steps)
		a.file(path, text, 0o644, "")
		a.attribute(first, d.Ref())
	}
	return nil
}

// attribute records that whatever the steps from first on create belongs to a service.
func (a acceptance) attribute(first int, service catalog.Name) {
	for _, s := range a.steps[first:] {
		s.creates.Service = service
	}
}
