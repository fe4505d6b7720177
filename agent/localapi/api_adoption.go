package localapi

import (
	strict "encoding/json/v2"
	"net/http"
	"net/netip"
	"time"

	"github.com/meshd/meshd/catalog"
)

// maxAdoptionQuery is the size limit of an AdoptionQuery, in bytes.
const maxAdoptionQuery = 1 << 20

// AdoptionQuery is the body of POST /v1/agent/capture/adoptions. It asks about services that this host may not define yet.
type AdoptionQuery struct {
	Services []catalog.Name `json:"services,omitempty"`
	Calls    []Call         `json:"calls,omitempty"`
}

// A Call is a local service's use of a real address.
type Call struct {
	Caller catalog.Name   `json:"caller"`
	To     netip.AddrPort `json:"to"`
}

// AdoptionPreview is the response to an AdoptionQuery. It covers only services that the node may run.
type AdoptionPreview struct {
	Adoptions []catalog.Adoption `json:"adoptions,omitempty"`
	// Calls omits the calls whose addresses belong to no service.
	Calls []CallAccess `json:"calls,omitempty"`
}

// CallAccess is what the intentions say about a Call.
type CallAccess struct {
	Call
	Destination catalog.Name `json:"destination"`
	// Allowed is set if an intention allows at least some of the caller's calls to the destination.
	Allowed bool `json:"allowed"`
}

func (api *Server) adoptionRoutes(mux *http.ServeMux) {
	mux.HandleFunc("POST /v1/agent/capture/adoptions", ownerOnly("preview adoptions", api.previewAdoptions))
	mux.HandleFunc("POST /v1/agent/capture/postpone", ownerOnly("postpone closing a port", func(w http.ResponseWriter, _ *http.Request) {
		api.cfg.PostponeClosing()
		reply(w, http.StatusOK, struct{}{})
	}))
}

func (api *Server) previewAdoptions(w http.ResponseWriter, r *http.Request) {
	_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(CaptureTimeout)) // on failure, only the response is lost

	var query AdoptionQuery

	err := strict.UnmarshalRead(http.MaxBytesReader(w, r.Body, maxAdoptionQuery), &query)
	if err != nil {
		reply(w, http.StatusBadRequest, apiError{Error: "invalid request body: " + err.Error()})
		return
	}

	preview, err := api.cfg.PreviewAdoptions(r.Context(), query)
	if err != nil {
		reply(w, http.StatusServiceUnavailable, apiError{Error: err.Error()})
		return
	}

	reply(w, http.StatusOK, preview)
}
