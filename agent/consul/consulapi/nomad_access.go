package consulapi

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/user"
	"strconv"
	"sync"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/agent/procnet"
)

// nomadName is the name of Nomad's process, and of the user that its packages create.
const nomadName = "nomad"

var (
	errTokenlessWrite = denied("on a Nomad client, a request without a token can only read the catalog: " +
		"send an API token with write access to the service (see docs/guide/nomad.md#give-a-task-a-token)")
	errDefaultTokenKey = denied("on a Nomad client, the default token never gets a private key, because every task can use it: " +
		"send another API token with write access to the service (see docs/guide/nomad.md#give-a-task-a-token)")
)

// nomadAccess limits the default token on a Nomad client, where the local processes belong to different teams. Only Nomad itself may
// write without a token, and only if it was started without one. DESIGN.md explains the redirect. A nil nomadAccess limits nothing.
type nomadAccess struct {
	server *Server

	mu      sync.Mutex
	direct  *http.Server // nil until Nomad first writes without a token
	address string       // where direct listens
	closed  bool
}

// fromNomadKey marks the context of a request that Nomad's own Consul client sent.
type fromNomadKey struct{}

func newNomadAccess(s *Server) *nomadAccess {
	if s.host.NomadConfig == nil {
		return nil
	}

	return &nomadAccess{server: s}
}

// checkWrite returns an error if a request changes something without a token. For Nomad's process, that error is a redirect.
func (n *nomadAccess) checkWrite(c *call) error {
	isRead := c.Method == http.MethodGet || c.Method == http.MethodHead
	if n == nil || isRead || c.sentToken() != "" || c.Context().Value(fromNomadKey{}) != nil {
		return nil
	}

	if !n.isTokenlessNomad(c.Request) {
		return errTokenlessWrite
	}

	address, err := n.listen(c.Context())
	if err != nil {
		return err
	}

	c.out.Header().Set("Location", "http://"+address+c.URL.RequestURI())

	// Only a task that Nomad relays sees this text.
	return fail(http.StatusTemporaryRedirect, "%v", errTokenlessWrite)
}

// checkKey returns an error if a request for a private key has the default token, even explicitly: Nomad renders every job's
// templates with that token, and a template can ask for a key.
func (n *nomadAccess) checkKey(c *call) error {
	if n == nil {
		return nil
	}

	if n.server.usesDefaultToken(c) {
		c.who.wasDefault.Store(true)
	}

	if c.who.wasDefault.Load() {
		return errDefaultTokenKey
	}

	return nil
}

// isTokenlessNomad reports whether a request comes from the process of a Nomad that has no token, and not from a job's health check.
func (n *nomadAccess) isTokenlessNomad(req *http.Request) bool {
	// Nomad's checks can have any URL, method and body, but never a Content-Length. Its Consul client always sends one.
	if req.ContentLength < 0 {
		return false
	}

	from, err := netip.ParseAddrPort(req.RemoteAddr)
	to, isTCP := req.Context().Value(http.LocalAddrContextKey).(*net.TCPAddr)
	if err != nil || !isTCP {
		return false
	}

	pid, err := procnet.DaemonAt(from, to.AddrPort(), nomadName, nomadUsers())
	if err != nil {
		n.server.host.Log.WarnContext(req.Context(), "cannot tell whether a request without a token comes from Nomad", slog.Any("error", err))
	}

	return pid != 0 && !procnet.HasVariable(pid, api.HTTPTokenFileEnvName) && !procnet.HasVariable(pid, api.HTTPTokenEnvName)
}

// nomadUsers returns the users that Nomad may run as. Root and the agent's own user can read the default token anyway.
func nomadUsers() []uint32 {
	users := []uint32{0, uint32(os.Geteuid())} //nolint:gosec // a user ID

	if account, err := user.Lookup(nomadName); err == nil {
		if id, err := strconv.ParseUint(account.Uid, 10, 32); err == nil {
			users = append(users, uint32(id))
		}
	}

	return users
}

// listen returns the loopback address that accepts Nomad's writes, and opens it if necessary.
func (n *nomadAccess) listen(ctx context.Context) (string, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if n.closed {
		return "", net.ErrClosed
	}
	if n.direct != nil {
		return n.address, nil
	}

	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return "", fmt.Errorf("open a port for Nomad's requests: %w", err)
	}

	direct := n.server.newHTTPServer(n.onlyNomad(n.server.handler())) //nolint:contextcheck // it outlives this request
	n.direct, n.address = direct, listener.Addr().String()
	n.server.tasks.Go(func() { _ = direct.Serve(limitConnections(listener)) }) // until close

	n.server.host.Log.InfoContext(ctx, "accepting writes without a token from Nomad's process", slog.String("address", n.address))

	return n.address, nil
}

func (n *nomadAccess) onlyNomad(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if !n.isTokenlessNomad(req) {
			w.Header().Set("Connection", "close")
			http.Error(w, errTokenlessWrite.Error(), http.StatusForbidden)

			return
		}

		next.ServeHTTP(w, req.WithContext(context.WithValue(req.Context(), fromNomadKey{}, true)))
	})
}

// close closes the port for Nomad's writes, if it is open.
func (n *nomadAccess) close() {
	if n == nil {
		return
	}

	n.mu.Lock()
	defer n.mu.Unlock()

	n.closed = true
	if n.direct != nil {
		_ = n.direct.Close() // the agent is stopping
	}
}
