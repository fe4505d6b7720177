package consul

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/netguard"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/proxy"
)

const (
	// setupTimeout limits everything that precedes a relayed connection's first byte.
	setupTimeout = 4 * time.Second
	// recheck is how often open connections from Consul are authorized again, and the registrations are repaired.
	recheck = 5 * time.Second
	// fresh is how long connections share a response from Consul's agent.
	fresh = time.Second
)

// memo shares each response for at most the duration fresh, so that the load on Consul doesn't grow with the number of connections.
type memo[K comparable, V any] struct {
	mu      sync.Mutex
	since   time.Time
	results map[K]func() (V, error)
}

// get blocks for at most setupTimeout. fetch outlives ctx, because other connections may wait for it.
func (m *memo[K, V]) get(ctx context.Context, key K, fetch func(context.Context, K) (V, error)) (V, error) {
	m.mu.Lock()
	if time.Since(m.since) >= fresh {
		m.since, m.results = time.Now(), map[K]func() (V, error){}
	}
	result := m.results[key]
	if result == nil {
		result = sync.OnceValues(func() (V, error) {
			ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), setupTimeout)
			defer cancel()
			return fetch(ctx, key)
		})
		m.results[key] = result
	}
	m.mu.Unlock()
	return result()
}

// credentials are a service's Connect certificate and the roots of Consul's CA.
type credentials struct {
	leaf        tls.Certificate
	roots       *x509.CertPool
	trustDomain string
	datacenter  string
}

// readCredentials reads from the Consul agent, which renews certificates and follows CA rotations.
func (r *Relay) readCredentials(ctx context.Context, service string) (c credentials, err error) {
	q := new(api.QueryOptions).WithContext(ctx)
	roots, _, err := r.client.Agent().ConnectCARoots(q)
	if err != nil {
		return c, fmt.Errorf("read Consul's CA roots: %w", err)
	}
	c.roots, c.trustDomain = x509.NewCertPool(), roots.TrustDomain
	for _, root := range roots.Roots {
		if root != nil {
			credential.AddRoots(c.roots, root.RootCertPEM)
		}
	}
	leaf, _, err := r.client.Agent().ConnectCALeaf(service, q)
	if err != nil {
		return c, fmt.Errorf("get Consul's certificate for %s: %w", service, err)
	}
	_, rest, _ := strings.Cut(leaf.ServiceURI, "/dc/")
	c.datacenter, _, _ = strings.Cut(rest, "/")
	c.leaf, err = credential.ParseKeyPair([]byte(leaf.CertPEM), []byte(leaf.PrivateKeyPEM))
	return c, err
}

// identity is what a Connect certificate proves.
type identity struct{ datacenter, service string }

// verify returns the identity in a certificate chain.
func (c credentials) verify(chain []*x509.Certificate, usage x509.ExtKeyUsage) (identity, error) {
	if len(chain) == 0 || len(chain[0].URIs) != 1 {
		return identity{}, errors.New("not a Connect certificate")
	}
	options := x509.VerifyOptions{Roots: c.roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{usage}}
	for _, one := range chain[1:] {
		options.Intermediates.AddCert(one)
	}
	if _, err := chain[0].Verify(options); err != nil {
		return identity{}, err
	}
	id := chain[0].URIs[0]
	rest, ok := strings.CutPrefix(id.Path, "/ns/default/dc/")
	parts := strings.Split(rest, "/")
	if !ok || id.Scheme != "spiffe" || !strings.EqualFold(id.Host, c.trustDomain) || len(parts) != 3 || parts[1] != "svc" || slices.Contains(parts, "") {
		return identity{}, fmt.Errorf("%s is not a service in Consul's default namespace", id)
	}
	return identity{datacenter: parts[0], service: parts[2]}, nil
}

// toConsul serves a connection from this host's proxy, which has already applied the mesh's intentions.
func (r *Relay) toConsul(ctx context.Context, nc net.Conn) {
	_ = nc.SetDeadline(time.Now().Add(2 * setupTimeout))
	var request proxy.RelayRequest
	line, err := bufio.NewReader(nc).ReadSlice('\n') // the proxy sends nothing more until it has the response
	if err != nil || json.Unmarshal(line, &request) != nil {
		return
	}
	sidecar, err := r.dialSidecar(ctx, request)
	if err != nil {
		r.host.Log.WarnContext(ctx, "cannot connect to a Consul sidecar", slog.String("address", request.Address), slog.Any("error", err))
		_, _ = fmt.Fprintln(nc, strings.ReplaceAll(err.Error(), "\n", " "))
		return
	}
	_, _ = fmt.Fprintln(nc) // splice notices a failure
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if request.Caller.TrustDomain != r.host.Identity(catalog.Name{}).TrustDomain {
		r.stopOnDenial(ctx, stop, func() error { return r.checkCaller(request.Caller) })
	}
	splice(ctx, nc, sidecar)
}

// stopOnDenial calls stop once check fails. It runs check in the background now, and after each change in the mesh.
func (r *Relay) stopOnDenial(ctx context.Context, stop func(), check func() error) {
	r.running.Go(func() {
		for ctx.Err() == nil {
			changed := r.host.Changed()
			if err := check(); err != nil {
				r.host.Log.InfoContext(ctx, "closing a call from another datacenter", slog.Any("error", err))
				stop()
			}
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	})
}

func (r *Relay) dialSidecar(ctx context.Context, request proxy.RelayRequest) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	if err := r.checkCaller(request.Caller); err != nil {
		return nil, err
	}
	name, err := r.importer.consulName(catalog.Name{Namespace: request.Caller.Namespace, Name: request.Caller.Name}, "")
	if err != nil {
		return nil, err
	}
	c, err := r.credentials.get(ctx, name, r.readCredentials)
	if err != nil {
		return nil, err
	}
	datacenter := cmp.Or(r.cfg.Datacenter, c.datacenter)
	if err := r.checkSite(datacenter); err != nil {
		return nil, err
	}
	config := &tls.Config{
		MinVersion: tls.VersionTLS12, NextProtos: strings.Fields(request.ALPN),
		ServerName:           request.Service + ".default." + datacenter + ".internal." + c.trustDomain,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &c.leaf, nil },
		InsecureSkipVerify:   true, //nolint:gosec // VerifyConnection checks the URI instead of a hostname
		VerifyConnection: func(cs tls.ConnectionState) error {
			got, err := c.verify(cs.PeerCertificates, x509.ExtKeyUsageServerAuth)
			if err == nil && got.service != request.Service {
				err = fmt.Errorf("the sidecar is %q, expected %q", got.service, request.Service)
			}
			return err
		},
	}
	return (&tls.Dialer{NetDialer: &net.Dialer{Control: netguard.Control}, Config: config}).DialContext(ctx, "tcp", request.Address)
}

// toMesh serves a connection from a Consul sidecar. The instance's own proxy applies the mesh's intentions.
func (r *Relay) toMesh(ctx context.Context, nc net.Conn, to target) {
	setup, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	var c credentials
	conn := tls.Server(nc, &tls.Config{
		MinVersion: tls.VersionTLS12, ClientAuth: tls.RequireAnyClientCert, SessionTicketsDisabled: true,
		GetCertificate: func(*tls.ClientHelloInfo) (_ *tls.Certificate, err error) {
			c, err = r.credentials.get(setup, to.name, r.readCredentials)
			return &c.leaf, err
		},
	})
	if err := conn.HandshakeContext(setup); err != nil { // includes Consul's TCP checks
		r.host.Log.DebugContext(ctx, "handshake from Consul failed", slog.Any("error", err))
		return
	}
	chain := conn.ConnectionState().PeerCertificates
	var instance *tls.Conn
	call, err := r.admit(setup, c, chain, to)
	if err == nil {
		instance, err = r.dialInstance(setup, call)
	}
	if err != nil {
		r.host.Log.InfoContext(ctx, "rejected a call from Consul", slog.String("service", to.name), slog.Any("error", err))
		return
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if call.peer != "" {
		r.stopOnDenial(ctx, stop, func() error { return r.authorizeRemote(call) })
	}
	r.running.Go(func() {
		for retry.Sleep(ctx, recheck) {
			// An outage of Consul closes nothing.
			if r.host.Revoked(instance.ConnectionState().PeerCertificates) || errors.Is(r.authorize(ctx, chain[0], to.name), errDenied) {
				stop()
			}
			if call.peer != "" && r.authorizeRemote(call) != nil { // an intention has expired
				stop()
			}
		}
	})
	splice(ctx, conn, instance)
}

// inboundCall is a connection from a Consul sidecar, in the mesh's terms.
type inboundCall struct {
	caller catalog.Name
	// peer is the name that the mesh uses for the caller's datacenter, or "" for this one.
	peer string
	to   target
}

// admit identifies and authorizes a caller from Consul.
func (r *Relay) admit(ctx context.Context, c credentials, chain []*x509.Certificate, to target) (inboundCall, error) {
	id, err := c.verify(chain, x509.ExtKeyUsageClientAuth)
	if err = cmp.Or(err, r.checkOffer(c.datacenter)); err != nil {
		return inboundCall{}, err
	}
	name := id.service
	call := inboundCall{caller: consul.Name(r.cfg.Import.Namespace, name), peer: consul.UpstreamPeer(id.datacenter, "", c.datacenter), to: to}
	if !r.cfg.Import.wants(name) { // this host may have the identity for a service of its own
		return call, fmt.Errorf("the caller %q is not imported: add it to import.services", name)
	}
	spelling := ""
	if call.peer != "" { // this datacenter's catalog doesn't list it
		spelling = name
	}
	if known, err := r.importer.consulName(call.caller, spelling); err != nil {
		return call, err
	} else if known != name {
		return call, fmt.Errorf("the mesh name %s belongs to the Consul service %q, not %q", call.caller.Short(), known, name)
	}
	if err := r.authorize(ctx, chain[0], to.name); err != nil {
		return call, fmt.Errorf("%s: %w", name, err)
	}
	if call.peer == "" {
		return call, nil
	}
	if err := r.authorizeRemote(call); err != nil {
		return call, err
	}
	return call, r.importer.admitRemote(name)
}

func (r *Relay) authorizeRemote(call inboundCall) error {
	return r.host.AuthorizeRemote(call.peer, call.caller, call.to.service, call.to.port)
}

func (r *Relay) dialInstance(ctx context.Context, call inboundCall) (*tls.Conn, error) {
	if err := r.host.AwaitCertificate(ctx, call.caller); err != nil {
		return nil, err
	}
	config := r.host.TLS(call.caller, call.to.service, call.to.serverName, call.to.alpn)
	nc, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", call.to.address)
	conn, _ := nc.(*tls.Conn) // nil after an error
	return conn, err
}

var errDenied = errors.New("denied by Consul's intentions")

func (r *Relay) authorize(ctx context.Context, caller *x509.Certificate, service string) error {
	decision, err := r.decisions.get(ctx, api.AgentAuthorizeParams{Target: service, ClientCertURI: caller.URIs[0].String()}, r.readDecision)
	if err != nil {
		return fmt.Errorf("check Consul's intentions: %w", err)
	}
	if !decision.Authorized {
		return fmt.Errorf("%w: %s", errDenied, decision.Reason)
	}
	return nil
}

// splice copies in both directions, passing on half-closes, until both end. If either fails or ctx is done, it resets both, so that
// a truncated stream doesn't look complete. It closes both connections.
func splice(ctx context.Context, a, b net.Conn) {
	_ = a.SetDeadline(time.Time{})
	defer func() { _, _ = a.Close(), b.Close() }()
	abort := func() { reset(a); reset(b) }
	defer context.AfterFunc(ctx, abort)()
	pass := func(to, from net.Conn) {
		_, err := io.Copy(to, from)
		if half, ok := to.(interface{ CloseWrite() error }); err == nil && ok {
			_ = half.CloseWrite() // if the connection is gone, the other direction ends too
		} else {
			abort()
		}
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		pass(a, b)
	}()
	pass(b, a)
	<-done
}

// reset closes a connection without TLS's close_notify and, if it is TCP, with a reset.
func reset(nc net.Conn) {
	if secure, ok := nc.(*tls.Conn); ok {
		nc = secure.NetConn()
	}
	if tcp, ok := nc.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	_ = nc.Close()
}
