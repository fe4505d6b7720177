package localapi

import (
	"context"
	"encoding/json"
	strict "encoding/json/v2"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/identity"
	"github.com/meshd/meshd/agent/proxyhost"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/feed"
)

const (
	// maxReport bounds the body of a request.
	maxReport = 64 << 10
	// shutdownTimeout is how long requests have to finish when the agent stops.
	shutdownTimeout = time.Second
	// restartTimeout is how long replacing a proxy may take. The proxy itself gives up sooner.
	restartTimeout = 60 * time.Second
)

// CheckReport is the body of PUT /v1/agent/checks/{instance}/{check}. The instance is SERVICE/ID,
// NAMESPACE/SERVICE/ID, or just the ID if that is unambiguous, with "/" written as %2F.
type CheckReport struct {
	Status catalog.Health `json:"status"`
	Output string         `json:"output,omitempty"`
}

// Left is the response of POST /v1/agent/leave.
type Left struct {
	Node string `json:"node"`
	// Instances is the number of instances that the node had.
	Instances int `json:"instances"`
}

// Restarted is the response of POST /v1/agent/proxies/{id}/restart.
type Restarted struct {
	Proxy string `json:"proxy"`
	// PID is the process that is now serving.
	PID int `json:"pid"`
}

// apiError is the body of every error response.
type apiError struct {
	Error string `json:"error"`
}

// callerKey is the request context key for the calling process's credentials.
type callerKey struct{}

// callerOf returns the process that made a request. If it is unknown, the result has a UID that matches no user.
func callerOf(r *http.Request) system.Peer {
	if peer, ok := r.Context().Value(callerKey{}).(system.Peer); ok {
		return peer
	}
	return system.Peer{UID: math.MaxUint32}
}

// Run serves the API on l until ctx is done. The caller is responsible for access control on l.
func (api *Server) Run(ctx context.Context, l net.Listener) error {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /v1/agent/status", func(w http.ResponseWriter, _ *http.Request) {
		reply(w, http.StatusOK, api.cfg.Status())
	})
	mux.HandleFunc("PUT /v1/agent/checks/{instance}/{check}", api.reportCheck)
	mux.HandleFunc("POST /v1/agent/leave", ownerOnly("remove the node from the mesh", api.leaveMesh))
	mux.HandleFunc("POST /v1/agent/pre-shutdown", ownerOnly("drain the host", api.preShutdown))
	mux.HandleFunc("POST /v1/agent/proxies/{id}/restart", ownerOnly("restart a proxy", api.restartProxy))
	mux.HandleFunc("GET /v1/agent/old-proxies", api.listOldProxies)
	mux.HandleFunc("POST /v1/agent/old-proxies/close", ownerOnly("close old proxy processes", api.closeOldProxies))
	mux.HandleFunc("POST /v1/agent/commands", api.runCommand)
	mux.HandleFunc("GET /v1/discovery", ownerOnly("list the host's connections", func(w http.ResponseWriter, r *http.Request) {
		reply(w, http.StatusOK, api.cfg.Discovery(r.Context()))
	}))
	api.debugRoutes(mux)
	api.captureRoutes(mux)
	api.watchRoutes(ctx, mux)
	srv := &http.Server{
		Handler: mux, ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 10 * time.Second, WriteTimeout: 10 * time.Second,
		IdleTimeout: time.Minute, MaxHeaderBytes: 16 << 10,
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			peer, err := system.PeerOf(c)
			if err != nil {
				return ctx
			}
			return context.WithValue(ctx, callerKey{}, peer)
		},
	}
	closed := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(closed)
		// Shut down gracefully, so that the request that made the node leave still gets its response.
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
		defer cancel()
		if srv.Shutdown(last) != nil {
			_ = srv.Close()
		}
	})
	err := srv.Serve(l)
	if !stop() {
		<-closed
	}
	if err != nil && !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("local API: %w", err)
	}
	return nil
}

func reply(w http.ResponseWriter, code int, body any) {
	data, err := json.Marshal(body)
	if err != nil {
		code, data = http.StatusInternalServerError, []byte(`{"error":"cannot encode the response as JSON"}`)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_, _ = w.Write(append(data, '\n')) // fails only if the client is gone
}

// ownerOnly rejects callers other than root and the agent's own user. Routes without it are also open to members of the agent's group.
func ownerOnly(action string, handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if !IsOwner(callerOf(r)) {
			reply(w, http.StatusForbidden, apiError{Error: "only root or the agent's user can " + action})
			return
		}
		handle(w, r)
	}
}

// leaveMesh removes the node from the mesh and stops the agent.
func (api *Server) leaveMesh(w http.ResponseWriter, r *http.Request) {
	left := Left{Node: api.cfg.Node, Instances: len(api.cfg.Services.Definitions())}
	switch err := api.cfg.Leave(r.Context()); {
	case errors.Is(err, identity.ErrNotConnected):
		reply(w, http.StatusServiceUnavailable, apiError{
			Error: err.Error() + "; nothing was changed: try again when a server is reachable, or stop the agent and run this on a server: " + shell.Command("meshctl node leave %s", left.Node),
		})
	case err != nil:
		reply(w, http.StatusInternalServerError, apiError{Error: err.Error()})
	default:
		reply(w, http.StatusOK, left)
	}
}

// preShutdown drains the host, and responds when the applications can stop.
func (api *Server) preShutdown(w http.ResponseWriter, r *http.Request) {
	// The server's default timeouts are too short for this request, and the drain has its own.
	control := http.NewResponseController(w)
	_, _ = control.SetReadDeadline(time.Time{}), control.SetWriteDeadline(time.Time{})
	if err := api.cfg.PreShutdown(r.Context()); err != nil {
		reply(w, http.StatusServiceUnavailable, apiError{Error: err.Error()})
		return
	}
	reply(w, http.StatusOK, struct{}{})
}

// restartProxy makes a local proxy start a new process and hand over to it.
func (api *Server) restartProxy(w http.ResponseWriter, r *http.Request) {
	if api.cfg.Envoy {
		reply(w, http.StatusConflict, apiError{Error: proxyhost.ErrEnvoy.Error()})
		return
	}
	// The server's default timeouts are too short for this request.
	control := http.NewResponseController(w)
	if err := errors.Join(control.SetReadDeadline(time.Time{}), control.SetWriteDeadline(time.Now().Add(restartTimeout+time.Second))); err != nil {
		reply(w, http.StatusInternalServerError, apiError{Error: err.Error()})
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), restartTimeout)
	defer cancel()
	id := r.PathValue("id")
	pid, err := api.cfg.Proxies.Restart(ctx, id)
	if err != nil {
		reply(w, errorStatus(err, http.StatusServiceUnavailable), apiError{Error: err.Error()})
		return
	}
	api.cfg.Log.InfoContext(r.Context(), "restarted the proxy on request", slog.String("proxy", id), slog.Int("pid", pid))
	reply(w, http.StatusOK, Restarted{Proxy: id, PID: pid})
}

// reportCheck records the result of a TTL check.
func (api *Server) reportCheck(w http.ResponseWriter, r *http.Request) {
	var body CheckReport
	if err := strict.UnmarshalRead(http.MaxBytesReader(w, r.Body, maxReport), &body, strict.RejectUnknownMembers(true)); err != nil {
		reply(w, http.StatusBadRequest, apiError{Error: `invalid request body, expected {"status": "passing", "output": "…"}: ` + err.Error()})
		return
	}
	key, err := api.instance(r.PathValue("instance"))
	if err == nil {
		err = api.cfg.ReportCheck(key, r.PathValue("check"), body.Status, body.Output)
	}
	if err != nil {
		reply(w, errorStatus(err, http.StatusBadRequest), apiError{Error: err.Error()})
		return
	}
	w.WriteHeader(http.StatusNoContent)
}

// errInstance is wrapped when a name matches no instance, or more than one.
var errInstance = errors.New("no such instance on this host")

// errorStatus returns the HTTP status for err. Unknown errors get the status in the otherwise parameter.
func errorStatus(err error, otherwise int) int {
	for _, row := range []struct {
		err  error
		code int
	}{
		{errInstance, http.StatusNotFound},
		{errCommandUser, http.StatusForbidden},
		{errCommandTaken, http.StatusConflict},
		{errCommandLate, http.StatusServiceUnavailable},
		{check.ErrNoCheck, http.StatusNotFound},
		{check.ErrNotTTL, http.StatusConflict},
		{feed.ErrNoProxy, http.StatusNotFound},
		{feed.ErrRestart, http.StatusConflict},
	} {
		if errors.Is(err, row.err) {
			return row.code
		}
	}
	return otherwise
}

// instance returns the key of the instance that name matches.
func (api *Server) instance(name string) (string, error) {
	var found []string
	definitions := api.cfg.Services.Definitions()
	for i := range definitions {
		d := &definitions[i]
		if !strings.HasSuffix(name, d.InstanceID()) {
			continue // every heartbeat comes through here, so build no names for the other instances
		}

		short := d.Ref().Short() + "/" + d.InstanceID()
		if key := source.Key(*d); name == key || name == short || name == d.InstanceID() {
			found = append(found, key)
		}
	}
	switch len(found) {
	case 1:
		return found[0], nil
	case 0:
		return "", fmt.Errorf("instance %q: %w", name, errInstance)
	default:
		return "", fmt.Errorf("instance %q: %w: the name is ambiguous, use one of %s", name, errInstance, strings.Join(found, ", "))
	}
}

// IsOwner reports whether a process runs as root or as the agent's own user.
func IsOwner(c system.Peer) bool { return c.UID == 0 || int64(c.UID) == int64(os.Geteuid()) }
