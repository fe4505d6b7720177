package agent

import (
	"context"
	"errors"
	"io/fs"
	"slices"
	"time"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/proxy/feed"
)

func (h *host) turnCaptureOn(ctx context.Context, trial time.Duration) error {
	switch {
	case h.capture.Status().Mode == capture.On:
		return nil
	case h.cfg.Proxy.isEnvoy():
		return proxyhost.ErrEnvoy
	case h.identity.TrustDomain() == "":
		return errors.New("this host has not joined a mesh → meshctl check --local")
	case !h.awaitProxy():
		return errors.New("mesh-proxy is not connected to the agent → systemctl status mesh-proxy")
	default:
		return h.capture.On(ctx, trial)
	}
}

// awaitProxy reports whether a proxy is active. It waits briefly so that a proxy can attach to an agent that has just started.
func (h *host) awaitProxy() bool {
	for late := time.After(captureWait); ; {
		changed := h.feed.Changed()
		if slices.ContainsFunc(h.feed.Status(), func(p feed.ProxyStatus) bool { return p.State == feed.Active }) {
			return true
		}
		select {
		case <-changed:
		case <-late:
			return false
		}
	}
}

// previewInputs returns the capture inputs after fetching instance addresses from the servers. It doesn't request
// virtual addresses: the servers would start allocating them, and a preview must have no side effects.
func (h *host) previewInputs() capture.Inputs {
	defer h.topics.previewListing()()
	inputs := func() capture.Inputs {
		in := h.captureInputs()
		in.Stages = h.stages.Preview()
		return in
	}
	for late := time.After(captureWait); ; {
		changed := h.view.Changed()
		if h.view.Snapshot().Has(view.Listed()) || h.view.Status().Server == "" {
			return inputs()
		}
		select {
		case <-changed:
		case <-late:
			return inputs()
		}
	}
}

// planCapture returns what turning capture on would do now.
func (h *host) planCapture(ctx context.Context) (capture.Plan, error) {
	preview, err := previewWithDenials(ctx, h)
	preview.Mode = h.capture.Status().Mode
	return preview, err
}

func previewCapture(ctx context.Context, in capture.Inputs, current []*capture.Rules) (capture.Plan, error) {
	assumed := !in.Ranges.IPv4.IsValid()
	if assumed {
		in.Ranges.IPv4 = in.Ranges.WithDefaults("").IPv4
	}
	plan, err := capture.Preview(ctx, in, current)
	plan.Assumed = assumed
	return plan, err
}

// PlanCapture previews capture from the service files on a host with no running agent. It writes nothing.
func PlanCapture(ctx context.Context, cfg Config) (capture.Plan, error) {
	cfg = cfg.WithDefaults()
	a, err := newAccess(cfg)
	if err != nil {
		return capture.Plan{}, err
	}
	services := &source.Snapshot{}
	if services.Definitions, err = registry.Read(cfg.ServicesDir); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return capture.Plan{}, err
	}
	for _, d := range services.Definitions {
		services.Services = append(services.Services, source.Service{Definition: d})
	}
	in := cfg.captureInputs(a, services)
	in.Users = in.Users[1:] // the calling user is not the agent's user
	return previewCapture(ctx, in, nil)
}

// UndoCapture turns capture off without an agent. If an agent is running, the error wraps ErrRunning.
func UndoCapture(ctx context.Context, cfg Config) error {
	dir, unlock, err := openDir(ctx, cfg.WithDefaults().DataDir)
	if err != nil {
		return err
	}
	defer unlock()
	return capture.Undo(ctx, dir)
}

// RestoreCapture loads the confirmed rules before the agent starts. If an agent is running, or another process takes over
// meanwhile, the error wraps ErrRunning.
func RestoreCapture(ctx context.Context, cfg Config) (capture.Mode, error) {
	mode := capture.Off

	err := withYieldingLock(ctx, cfg.WithDefaults().DataDir, func(ctx context.Context, dir statedir.Dir) (err error) {
		mode, err = capture.Restore(ctx, dir)
		return err
	})

	return mode, err
}
