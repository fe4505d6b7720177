//go:build integration

package consultest_test

import (
	"io"
	"net"
	"net/http"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/consul/api"

	ct "github.com/meshd/meshd/tests/interop/consultest"
)

const healthPath = "/health"

// An application runs a workload. It responds to calls with the workload's ID.
type application struct {
	*workload
	status atomic.Int64 // of healthPath
	server *http.Server // nil while its port is closed
}

func (a *application) ServeHTTP(w http.ResponseWriter, request *http.Request) {
	if request.URL.Path == healthPath {
		w.WriteHeader(int(a.status.Load()))
	}

	_, _ = io.WriteString(w, a.id)
}

// enter gives the application its health in a phase.
func (a *application) enter(t *testing.T, at phase) {
	t.Helper()

	a.status.Store(map[string]int64{
		api.HealthPassing:  http.StatusOK,
		api.HealthWarning:  http.StatusTooManyRequests,
		api.HealthCritical: http.StatusServiceUnavailable,
	}[a.health[at]])

	if a.followedCheck() == "tcp" && a.health[at] == api.HealthCritical {
		a.stop()
		return
	}
	if a.server != nil {
		return
	}

	a.server = &http.Server{Handler: a}
	for _, address := range a.addresses() {
		listener, err := net.Listen("tcp", net.JoinHostPort(address, strconv.Itoa(a.port)))
		ct.Check(t, err)

		go a.server.Serve(listener) //nolint:errcheck // it ends when the server is closed
	}
}

func (a *application) stop() {
	if a.server != nil {
		_ = a.server.Close()
		a.server = nil
	}
}

// notify sends an agent what the application and its operator send in a phase: TTL updates, and changes of maintenance.
func (w *workload) notify(agent *api.Agent, at phase) error {
	if w.followedCheck() == "ttl" {
		if err := agent.UpdateTTL(w.checkID(len(w.checks)-1), "", w.health[at]); err != nil {
			return err
		}
	}

	switch {
	case w.maintenance[at] == w.maintenance[imported]:
		return nil
	case w.maintenance[at]:
		return agent.EnableServiceMaintenance(w.id, "upgrade")
	default:
		return agent.DisableServiceMaintenance(w.id)
	}
}
