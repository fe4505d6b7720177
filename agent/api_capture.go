package agent

import (
	"context"
	"errors"
	"io/fs"
	"net/http"
	"slices"
	"time"

	strict "github.com/go-json-experiment/json"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/registry"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/feed"
)

// CaptureTimeout bounds a request about capture.
const CaptureTimeout = time.Minute

// CaptureOn is the body of POST /v1/agent/capture/on.
type CaptureOn struct {
	// Confirm is the time after which capture undoes itself unless it is confirmed. With 0 it lasts.
	Confirm catalog.Duration `json:"confirm"`
}

// Validate returns the problem of the request.
func (c CaptureOn) Validate() error {
	if d := c.Confirm.Std(); d != 0 && (d < time.Second || d > 24*time.Hour) {
		return errors.New("confirm: write 1s to 24h, or 0s for capture that needs no confirmation")
	}
	return nil
}

func (h *host) captureRoutes(mux *http.ServeMux) {
	answer := func(act func(context.Context) (any, error)) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(CaptureTimeout)) // otherwise only the answer is lost
			// A client that goes away must not leave half of a change.
			if body, err := act(context.WithoutCancel(r.Context())); err != nil {
				reply(w, http.StatusConflict, apiError{Error: err.Error()})
			} else {
				reply(w, http.StatusOK, body)
			}
		}
	}
	change := func(act func(context.Context) error) http.HandlerFunc {
		return ownerOnly("turn capture on or off", answer(func(ctx context.Context) (any, error) {
			err := act(ctx)
			return h.capture.Count(ctx), err
		}))
	}
	mux.HandleFunc("GET /v1/agent/capture", answer(func(ctx context.Context) (any, error) { return h.capture.Count(ctx), nil }))
	mux.HandleFunc("GET /v1/agent/capture/plan", ownerOnly("see the connections of all users", answer(func(ctx context.Context) (any, error) {
		plan, err := previewCapture(ctx, h.previewInputs(), h.capture.Rules())
		plan.Mode = h.capture.Status().Mode
		return plan, err
	})))
	mux.HandleFunc("POST /v1/agent/capture/confirm", change(h.capture.Confirm))
	mux.HandleFunc("POST /v1/agent/capture/off", change(h.capture.Off))
	mux.HandleFunc("POST /v1/agent/capture/on", func(w http.ResponseWriter, r *http.Request) {
		body := CaptureOn{Confirm: catalog.Duration(time.Minute)}
		err := strict.UnmarshalRead(http.MaxBytesReader(w, r.Body, maxReport), &body, strict.RejectUnknownMembers(true))
		if err = errors.Join(err, body.Validate()); err != nil {
			reply(w, http.StatusBadRequest, apiError{Error: `body: write {"confirm": "60s"}: ` + err.Error()})
			return
		}
		change(func(ctx context.Context) error { return h.turnCaptureOn(ctx, body.Confirm.Std()) })(w, r)
	})
}

func (h *host) turnCaptureOn(ctx context.Context, trial time.Duration) error {
	switch {
	case h.capture.Status().Mode == capture.On:
		return nil
	case h.cfg.Proxy.isEnvoy():
		return proxyhost.ErrEnvoy
	case h.identity.TrustDomain() == "":
		return errors.New("this host has not joined a mesh → meshctl check --local")
	case !h.awaitProxy():
		return errors.New("no mesh-proxy is attached → systemctl status mesh-proxy")
	case h.proxy.OlderProxy():
		return errors.New("an older mesh-proxy still runs: upgrade it, and let it drain → meshctl proxy status --local")
	default:
		return h.capture.On(ctx, trial)
	}
}

// awaitProxy reports whether a proxy is at work. It gives one the time to attach to an agent that has just started.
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

// previewInputs has the servers tell the addresses of instances. It doesn't ask for virtual
// addresses: the servers would begin to give them out, and a plan changes nothing.
func (h *host) previewInputs() capture.Inputs {
	defer h.topics.previewListing()()
	for late := time.After(captureWait); ; {
		changed := h.view.Changed()
		if h.view.Snapshot().Has(view.Listed()) || h.view.Status().Server == "" {
			return h.captureInputs()
		}
		select {
		case <-changed:
		case <-late:
			return h.captureInputs()
		}
	}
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

// PlanCapture returns what capture would do with the service files of a host on which no agent
// runs. It writes nothing.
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
	in.Users = in.Users[1:] // whoever asks is not the agent
	return previewCapture(ctx, in, nil)
}

// UndoCapture turns capture off without an agent. If one runs, the error wraps ErrRunning.
func UndoCapture(ctx context.Context, cfg Config) error {
	dir, unlock, err := openDir(cfg.WithDefaults().DataDir)
	if err != nil {
		return err
	}
	defer unlock()
	return capture.Undo(ctx, dir)
}

// RestoreCapture loads the confirmed rules before the agent starts. If one runs, the error wraps ErrRunning.
func RestoreCapture(ctx context.Context, cfg Config) (capture.Mode, error) {
	dir, unlock, err := openDir(cfg.WithDefaults().DataDir)
	if err != nil {
		return capture.Off, err
	}
	defer unlock()
	return capture.Restore(ctx, dir)
}
