// Package expose serves the HTTP paths that a Nomad job's expose block opens to clients outside the mesh, such as a metrics scraper.
// These requests bypass mutual TLS and intentions, so they are kept out of mesh-proxy, and can reach only the listed paths.
package expose

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httputil"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/netutil"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
)

const (
	// retryPause is the wait before a port that could not be opened is tried again.
	retryPause = time.Second
	// maxConnections and timeout limit what unauthenticated clients can hold on one port.
	maxConnections = 64
	timeout        = time.Minute
	headerTimeout  = 10 * time.Second
)

// Services provides the host's instances. *source.Set implements it.
type Services interface {
	Snapshot() *source.Snapshot
	Changed() <-chan struct{}
}

// Server serves the exposed paths of all instances on a host. It is safe for concurrent use.
type Server struct {
	log      *slog.Logger
	services Services

	mu       sync.Mutex
	paths    map[port][]source.ExposedPath // replaced, never modified
	problems []catalog.Problem
}

// port is a listening port in an instance's network.
type port struct {
	network netns.Namespace
	number  uint16
}

// New returns a Server that has no open ports.
func New(log *slog.Logger, services Services) *Server { return &Server{log: log, services: services} }

// Problems reports the ports that can't be opened.
func (s *Server) Problems() []catalog.Problem {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.problems)
}

// Run opens and closes ports as instances come and go, until ctx is done. Call it once.
func (s *Server) Run(ctx context.Context) error {
	var serving sync.WaitGroup
	defer serving.Wait()
	var again changes.Signal
	timer := time.AfterFunc(time.Hour, again.Announce)
	defer timer.Stop()
	open := map[port]context.CancelFunc{}
	return changes.Follow(func(ctx context.Context) {
		paths := map[port][]source.ExposedPath{}
		owners, order := map[port]source.Service{}, []port(nil)
		services := s.services.Snapshot().Services
		for i := range services {
			instance := &services[i]
			for _, path := range instance.Exposed {
				at := port{instance.Network, path.ListenerPort}
				if paths[at] == nil {
					owners[at], order = *instance, append(order, at)
				}
				paths[at] = append(paths[at], path)
			}
		}
		s.mu.Lock()
		s.paths = paths
		s.mu.Unlock()
		for at, stop := range open {
			if paths[at] == nil {
				stop()
				delete(open, at)
			}
		}
		var problems []catalog.Problem
		for _, at := range order {
			if open[at] != nil {
				continue
			}
			if stop, err := s.serve(ctx, at, &serving); err == nil {
				open[at] = stop
			} else if timer.Reset(retryPause); !owners[at].Drain { // the network of a stopping instance disappears first
				problems = append(problems, catalog.Problem{
					Code: catalog.ProblemDefinition, Severity: catalog.SeverityError, Service: owners[at].Definition.Ref().String(),
					Kind: "expose-failed", Subject: fmt.Sprint(at.number),
					Text: fmt.Sprintf("%s: cannot expose %s on port %d: %v", owners[at].Origin, paths[at][0].Path, at.number, err),
				})
			}
		}
		s.mu.Lock()
		s.problems = problems
		s.mu.Unlock()
	}, s.services.Changed, again.Next)(ctx)
}

// serve opens a port, and serves it until ctx is done or stop is called.
func (s *Server) serve(ctx context.Context, at port, serving *sync.WaitGroup) (stop context.CancelFunc, err error) {
	host := ""
	if at.network.Name() == "" {
		host = catalog.DefaultAddress // a job must never open a port on the host's addresses
	}
	l, err := netns.In(at.network, func() (net.Listener, error) {
		return new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(host, strconv.Itoa(int(at.number))))
	})
	if err != nil {
		return nil, err
	}
	server := &http.Server{
		Handler:           http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) { s.forward(w, req, at) }),
		ReadHeaderTimeout: headerTimeout, ReadTimeout: timeout, WriteTimeout: timeout, IdleTimeout: timeout, MaxHeaderBytes: 32 << 10,
		Protocols: new(http.Protocols), HTTP2: &http.HTTP2Config{MaxConcurrentStreams: 8}, ErrorLog: slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
	}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	ctx, stop = context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { _ = server.Close() })
	serving.Go(func() { _ = server.Serve(netutil.LimitListener(l, maxConnections)) })
	return stop, nil
}

// forward passes a request to the application if its path is exposed. The path must match exactly as it was sent, so that the
// application can't interpret it as another one.
func (s *Server) forward(w http.ResponseWriter, req *http.Request, at port) {
	s.mu.Lock()
	paths := s.paths[at]
	s.mu.Unlock()
	sent, _, _ := strings.Cut(req.RequestURI, "?")
	i := slices.IndexFunc(paths, func(p source.ExposedPath) bool { return p.Path == sent })
	if i < 0 {
		http.NotFound(w, req)
		return
	}
	transport := &http.Transport{
		DisableKeepAlives: true, DisableCompression: true, Protocols: new(http.Protocols),
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return netns.In(at.network, func() (net.Conn, error) { return new(net.Dialer).DialContext(ctx, network, address) })
		},
	}
	defer transport.CloseIdleConnections()
	transport.Protocols.SetHTTP1(!paths[i].HTTP2)
	transport.Protocols.SetUnencryptedHTTP2(paths[i].HTTP2)
	ctx, cancel := context.WithTimeout(req.Context(), timeout)
	defer cancel()
	(&httputil.ReverseProxy{
		Transport: transport, ErrorLog: slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host = "http", net.JoinHostPort(catalog.DefaultAddress, strconv.Itoa(int(paths[i].LocalPort)))
			for name := range r.Out.Header {
				if untrusted(name) {
					delete(r.Out.Header, name)
				}
			}
		},
	}).ServeHTTP(w, req.WithContext(ctx))
}

// untrusted reports whether a request header must be removed. Applications trust the mesh's identity headers on loopback, and an
// upgraded connection could request any path.
func untrusted(header string) bool {
	name := strings.ReplaceAll(strings.ToLower(header), "_", "-")
	return strings.HasPrefix(name, "mesh-") || slices.Contains([]string{"x-forwarded-client-cert", "upgrade", "connection"}, name)
}
