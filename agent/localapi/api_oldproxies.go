package localapi

import (
	"context"
	"net/http"
	"strconv"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// OldProxies lists and closes the host's old proxy processes; see oldproxy.Tracker.
type OldProxies interface {
	List(context.Context) ([]catalog.OldProxy, error)
	Close(ctx context.Context, within time.Duration, requester string) ([]catalog.OldProxy, error)
}

func (api *Server) listOldProxies(w http.ResponseWriter, r *http.Request) {
	processes, err := api.cfg.OldProxies.List(r.Context())
	api.replyOldProxies(w, processes, err)
}

func (api *Server) closeOldProxies(w http.ResponseWriter, r *http.Request) {
	within, err := time.ParseDuration(r.URL.Query().Get("within"))
	if err != nil || within < client.MinCloseSessionsWithin || within > client.MaxCloseSessionsWithin {
		reply(w, http.StatusBadRequest, apiError{Error: "invalid parameter within: must be a duration between 1s and 24h"})
		return
	}

	requester := "uid " + strconv.FormatUint(uint64(callerOf(r).UID), 10)
	processes, err := api.cfg.OldProxies.Close(r.Context(), within, requester)
	api.replyOldProxies(w, processes, err)
}

func (api *Server) replyOldProxies(w http.ResponseWriter, processes []catalog.OldProxy, err error) {
	if err != nil {
		reply(w, http.StatusServiceUnavailable, apiError{Error: err.Error()})
		return
	}

	reply(w, http.StatusOK, client.HostProxies{Node: api.cfg.Node, Processes: processes})
}
