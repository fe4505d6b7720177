// Package consulapi serves the subset of Consul's HTTP API that clients use for service registration
// and discovery. Clients authenticate with meshd API tokens. See DESIGN.md for the rationale.
package consulapi

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"golang.org/x/net/netutil"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/identity/leaf"
	"github.com/meshd/meshd/agent/source"
	nomadsource "github.com/meshd/meshd/agent/source/nomad"
	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
)

const (
	// maxConnections leaves room for Prometheus, which keeps one connection open per service.
	maxConnections = 8192
	// timeout is how long a request waits for the servers.
	timeout = 7 * time.Second
	// ioTimeout is how long a client may take to send a request or read a response.
	ioTimeout = 30 * time.Second
)

// Host provides the parts of the agent that the API depends on.
type Host struct {
	Log           *slog.Logger
	Dir           statedir.Dir
	Node, Version string
	View          *view.View
	Checks        *check.Group
	Leaves        *leaf.Manager
	// Services is first called in Run.
	Services func() *source.Set
	// States returns the states of all of an instance's checks.
	States func(source.Service) []check.State
	// TrustDomain, Roots and MeshAddress are zero until the host has joined.
	TrustDomain func() string
	Roots       func() ca.Bundle
	MeshAddress func() string
	// Plan returns the newest plan of the proxy.
	Plan func() proxy.Config
	// Captured reports whether the host captures traffic.
	Captured func() bool
	// Reregister is called when the result of NodeStates has changed.
	Reregister func()
	// Synced signals that a server has responded to a change of the host's instances.
	Synced changes.Source
	// Flush waits until the servers have responded to every earlier change of the host's instances and checks.
	Flush func(context.Context) error
	// Bound, if set, is called after each attempt to open the port, even a failed one.
	Bound func()
	// Probes is first called in Run.
	Probes func() Probes
	// Nomad and NomadConfig are nil unless the agent watches a Nomad client.
	Nomad       *Nomad
	NomadConfig *nomadsource.Config
}

// Server serves the Consul API. It is also the source of the services registered through that API.
type Server struct {
	source.Latest
	NodeChecks *NodeChecks

	cfg    Config
	host   Host
	clock  clock
	kv     *keyValue
	saved  *savedRights
	disk   *savedRegistrations
	hosted *hostIndex
	tasks  sync.WaitGroup
	// outage signals that a mirror has lost its server.
	outage changes.Signal

	defaultToken *defaultToken
	tokenFile    tokenFile    // the default token's
	nomadAccess  *nomadAccess // nil unless the host is a Nomad client
	datacenters  *datacenters

	writing sync.Mutex // serializes changes to the registrations

	mu            sync.Mutex
	stopped       bool
	callers       map[[32]byte]*caller // by the hash of their token
	dormant       map[[32]byte]*mirror // the previous process's mirrors, until their tokens are used
	lenders       map[string]*caller   // by namespace; see readCatalog
	registrations registrations
	queued        []*pendingEdit     // waiting for the next batch
	certificates  map[string]version // of the roots and of each leaf
}

// New returns a Server for a valid Config.
func New(cfg Config, host Host) *Server {
	s := &Server{cfg: cfg.WithDefaults(), host: host, callers: map[[32]byte]*caller{}, lenders: map[string]*caller{}, certificates: map[string]version{}}
	s.NodeChecks, s.saved = &NodeChecks{host: &s.host}, &savedRights{host: &s.host}
	s.disk, s.hosted = newSavedRegistrations(host.Dir), newHostIndex(&s.host)
	s.kv = newKeyValue(s)
	s.datacenters = newDatacenters(s, cfg.Datacenter != "")
	s.defaultToken = newDefaultToken(s)
	s.nomadAccess = newNomadAccess(s)
	return s
}

// Name implements source.Source.
func (*Server) Name() string { return "consul_api" }

// Run implements source.Source. It waits for its port, which a Consul agent may still be using.
func (s *Server) Run(ctx context.Context) error {
	s.tasks.Go(func() { s.reap(ctx) })
	s.tasks.Go(func() { s.NodeChecks.run(ctx) })
	s.tasks.Go(func() { announceNodeChecks(ctx, s) })
	s.tasks.Go(func() { reportChecks(ctx, s) })
	s.tasks.Go(func() { s.defaultToken.mesh.Run(ctx) })
	if s.kv.consul != nil {
		s.tasks.Go(func() { s.defaultToken.consul.Run(ctx) })
		s.tasks.Go(func() { s.kv.consul.Run(ctx) })
	}
	s.tasks.Go(func() { s.host.Nomad.forgetEnded(ctx) })
	s.tasks.Go(func() { identifyJobs(ctx, s) })
	s.tasks.Go(func() {
		for retry.Sleep(ctx, problemAge/4) {
			housekeep(ctx, s)
		}
	})
	var saver sync.WaitGroup
	saver.Go(func() { saveMirrors(ctx, s) })
	for again := true; again; again = retry.Sleep(ctx, time.Second) {
		if err := s.serve(ctx); ctx.Err() == nil {
			s.Fail(fmt.Errorf("%w; stop the Consul agent on this host, or set consul_api.address", err))
		}
	}
	s.nomadAccess.close()
	compactRegistrations(ctx, s)
	saver.Wait() // it needs the mirrors, which end next
	s.mu.Lock()
	s.stopped = true
	for _, c := range s.callers {
		c.end(errNoServer)
	}
	s.mu.Unlock()
	s.tasks.Wait()
	return nil
}

// housekeep does the server's periodic cleanup.
func housekeep(ctx context.Context, s *Server) {
	s.forgetIdle(callerIdle)
	s.datacenters.forgetIdle(callerIdle)
	compactRegistrations(ctx, s) // a downgrade may follow a crash

	if state := s.State(); len(state.Problems) > 0 && state.Error == "" {
		s.publish() // the problem may have expired
	}
}

func (s *Server) serve(ctx context.Context) error {
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", s.cfg.Address)
	if s.host.Bound != nil {
		s.host.Bound()
	}
	if err != nil {
		return err
	}
	s.publish()
	if l = limitConnections(l); s.cfg.CertificateFile != "" {
		if _, err := s.certificate(nil); err != nil {
			s.host.Log.ErrorContext(ctx, "cannot load the Consul API certificate", slog.Any("error", err))
		}
		l = tls.NewListener(l, &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: s.certificate})
	}
	server := s.newHTTPServer(s.handler()) //nolint:contextcheck // the mirror of a token outlives the request that starts it
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	defer server.Close() //nolint:errcheck // its listener is closed already
	return server.Serve(l)
}

func limitConnections(l net.Listener) net.Listener { return netutil.LimitListener(l, maxConnections) }

func (s *Server) newHTTPServer(handler http.Handler) *http.Server {
	return &http.Server{
		Handler: handler, ReadHeaderTimeout: ioTimeout, IdleTimeout: 5 * time.Minute, MaxHeaderBytes: 64 << 10,
		ErrorLog: slog.NewLogLogger(s.host.Log.Handler(), slog.LevelDebug),
	}
}

func (s *Server) certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	pair, err := credential.KeyPair(s.cfg.CertificateFile, s.cfg.KeyFile)
	return &pair, err
}
