package consulapi

import (
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// DNS keeps its mirror only for errNoServer, and Consul clients recognize an outage by that text.
func TestSilentServerIsAnOutage(t *testing.T) {
	t.Parallel()

	// The kernel accepts connections, and nothing responds.
	path := filepath.Join(t.TempDir(), "s")
	listener := check.Must(new(net.ListenConfig).Listen(t.Context(), "unix", path))
	t.Cleanup(func() { _ = listener.Close() })

	servers := check.Must(client.New(client.Config{Address: "unix://" + path, Timeout: 100 * time.Millisecond}))

	_, err := servers.Whoami(t.Context())
	if got := failureOf(err); got != errNoServer {
		t.Errorf("got %v, want %v", got, errNoServer)
	}
}
