package localapi

import (
	"context"
	strict "encoding/json/v2"
	"errors"
	"net/http"
	"time"

	"github.com/meshd/meshd/catalog"
)

// CaptureTimeout limits the duration of a request to a capture endpoint.
const CaptureTimeout = time.Minute

// CaptureOn is the body of POST /v1/agent/capture/on.
type CaptureOn struct {
	// Confirm is the time after which capture is rolled back unless it is confirmed. Zero requires no confirmation.
	Confirm catalog.Duration `json:"confirm"`
}

// Validate returns an error if the request is invalid.
func (c CaptureOn) Validate() error {
	if d := c.Confirm.Std(); d != 0 && (d < time.Second || d > 24*time.Hour) {
		return errors.New("confirm: must be between 1s and 24h, or 0s to turn on capture without confirmation")
	}
	return nil
}

func (api *Server) captureRoutes(mux *http.ServeMux) {
	answer := func(act func(context.Context) (any, error)) http.HandlerFunc {
		return func(w http.ResponseWriter, r *http.Request) {
			_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(CaptureTimeout)) // on failure, only the response is lost
			// A client that disconnects must not leave a change half applied.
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
			return api.cfg.Capture.Count(ctx), err
		}))
	}
	api.adoptionRoutes(mux)
	mux.HandleFunc("GET /v1/agent/capture", answer(func(ctx context.Context) (any, error) { return api.cfg.Capture.Count(ctx), nil }))
	mux.HandleFunc("GET /v1/agent/capture/plan", ownerOnly("see the connections of all users", answer(func(ctx context.Context) (any, error) {
		return api.cfg.PlanCapture(ctx)
	})))
	mux.HandleFunc("GET /v1/agent/capture/sessions", ownerOnly("see the connections of all users", answer(api.countSessions)))
	mux.HandleFunc("POST /v1/agent/capture/confirm", change(api.cfg.Capture.Confirm))
	mux.HandleFunc("POST /v1/agent/capture/off", change(api.cfg.Capture.Off))
	mux.HandleFunc("POST /v1/agent/capture/on", func(w http.ResponseWriter, r *http.Request) {
		body := CaptureOn{Confirm: catalog.Duration(time.Minute)}
		err := strict.UnmarshalRead(http.MaxBytesReader(w, r.Body, maxReport), &body, strict.RejectUnknownMembers(true))
		if err = errors.Join(err, body.Validate()); err != nil {
			reply(w, http.StatusBadRequest, apiError{Error: `invalid request body, expected {"confirm": "60s"}: ` + err.Error()})
			return
		}
		change(func(ctx context.Context) error { return api.cfg.CaptureOn(ctx, body.Confirm.Std()) })(w, r)
	})
}
