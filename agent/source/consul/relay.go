package consul

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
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
)

// credentials are a service's Connect certificate and the roots of Consul's CA.
type credentials struct {
	leaf        tls.Certificate
	roots       *x509.CertPool
	trustDomain string
	datacenter  string
}

// credentials reads from the Consul agent's cache for each connection, so it follows CA rotations.
func (r *Relay) credentials(ctx context.Context, service string) (c credentials, err error) {
	q := new(api.QueryOptions).WithContext(ctx)
	roots, _, err := r.client.Agent().ConnectCARoots(q)
	if err != nil {
		return c, fmt.Errorf("read Consul's CA roots: %w", err)
	}
	c.roots, c.trustDomain = x509.NewCertPool(), roots.TrustDomain
	for _, root := range roots.Roots {
		if root != nil {
			credential.AddRoots(c.roots, []byte(root.RootCertPEM))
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

// verify returns the service that a certificate chain proves.
func (c credentials) verify(chain []*x509.Certificate, usage x509.ExtKeyUsage) (service string, err error) {
	if len(chain) == 0 || len(chain[0].URIs) != 1 {
		return "", errors.New("not a Connect certificate")
	}
	options := x509.VerifyOptions{Roots: c.roots, Intermediates: x509.NewCertPool(), KeyUsages: []x509.ExtKeyUsage{usage}}
	for _, one := range chain[1:] {
		options.Intermediates.AddCert(one)
	}
	if _, err := chain[0].Verify(options); err != nil {
		return "", err
	}
	id := chain[0].URIs[0]
	rest, ok := strings.CutPrefix(id.Path, "/ns/default/dc/")
	parts := strings.Split(rest, "/")
	if !ok || id.Scheme != "spiffe" || !strings.EqualFold(id.Host, c.trustDomain) || len(parts) != 3 || parts[1] != "svc" || parts[2] == "" {
		return "", fmt.Errorf("%s is not a service in Consul's default namespace", id)
	}
	return parts[2], nil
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
	splice(ctx, nc, sidecar)
}

func (r *Relay) dialSidecar(ctx context.Context, request proxy.RelayRequest) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	caller := catalog.Name{Namespace: request.Caller.Namespace, Name: request.Caller.Name}
	if request.Caller != r.host.Identity(caller) {
		return nil, fmt.Errorf("%s has no identity in Consul: it is not a service of this mesh", request.Caller)
	}
	name, err := r.importer.consulName(caller)
	if err != nil {
		return nil, err
	}
	c, err := r.credentials(ctx, name)
	if err != nil {
		return nil, err
	}
	config := &tls.Config{
		MinVersion: tls.VersionTLS12, NextProtos: strings.Fields(request.ALPN),
		ServerName:           request.Service + ".default." + c.datacenter + ".internal." + c.trustDomain,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &c.leaf, nil },
		InsecureSkipVerify:   true, //nolint:gosec // VerifyConnection checks the URI instead of a hostname
		VerifyConnection: func(cs tls.ConnectionState) error {
			got, err := c.verify(cs.PeerCertificates, x509.ExtKeyUsageServerAuth)
			if err == nil && got != request.Service {
				err = fmt.Errorf("the sidecar is %q, expected %q", got, request.Service)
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
			c, err = r.credentials(setup, to.name)
			return &c.leaf, err
		},
	})
	if err := conn.HandshakeContext(setup); err != nil { // includes Consul's TCP checks
		r.host.Log.DebugContext(ctx, "handshake from Consul failed", slog.Any("error", err))
		return
	}
	chain := conn.ConnectionState().PeerCertificates
	instance, err := r.dialInstance(setup, c, chain, to)
	if err != nil {
		r.host.Log.InfoContext(ctx, "rejected a call from Consul", slog.String("service", to.name), slog.Any("error", err))
		return
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	r.running.Go(func() {
		for retry.Sleep(ctx, recheck) {
			if errors.Is(r.authorize(ctx, chain[0], to.name), errDenied) { // an outage of Consul closes nothing
				stop()
			}
		}
	})
	splice(ctx, conn, instance)
}

func (r *Relay) dialInstance(ctx context.Context, c credentials, chain []*x509.Certificate, to target) (net.Conn, error) {
	name, err := c.verify(chain, x509.ExtKeyUsageClientAuth)
	if err != nil {
		return nil, err
	}
	caller := consul.Name(r.cfg.Import.Namespace, name)
	if known, err := r.importer.consulName(caller); err != nil {
		return nil, err
	} else if known != name {
		return nil, fmt.Errorf("the mesh name %s belongs to the Consul service %q, not %q", caller.Short(), known, name)
	}
	if err := r.authorize(ctx, chain[0], to.name); err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return (&tls.Dialer{Config: r.host.TLS(caller, to.service, to.serverName, to.alpn)}).DialContext(ctx, "tcp", to.address)
}

var errDenied = errors.New("denied by Consul's intentions")

func (r *Relay) authorize(ctx context.Context, caller *x509.Certificate, service string) error {
	ctx, cancel := context.WithTimeout(ctx, setupTimeout)
	defer cancel()
	body, err := json.Marshal(api.AgentAuthorizeParams{Target: service, ClientCertURI: caller.URIs[0].String(), ClientCertSerial: caller.SerialNumber.Text(16)})
	if err != nil {
		return err
	}
	var decision api.AgentAuthorize
	if err := r.post(ctx, "/v1/agent/connect/authorize", body, &decision); err != nil {
		return fmt.Errorf("check Consul's intentions: %w", err)
	}
	if !decision.Authorized {
		return fmt.Errorf("%w: %s", errDenied, decision.Reason)
	}
	return nil
}

// splice copies in both directions, passing on half-closes, until both end, either fails or ctx is done. It closes both connections.
func splice(ctx context.Context, a, b net.Conn) {
	_ = a.SetDeadline(time.Time{})
	closeBoth := func() { _, _ = a.Close(), b.Close() }
	defer closeBoth()
	defer context.AfterFunc(ctx, closeBoth)()
	pass := func(to, from net.Conn) {
		_, err := io.Copy(to, from)
		if half, ok := to.(interface{ CloseWrite() error }); err != nil || !ok || half.CloseWrite() != nil {
			closeBoth()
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
