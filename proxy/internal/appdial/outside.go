package appdial

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/dial"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/internal/httppool"
	"github.com/meshd/meshd/proxy/internal/link"
	"github.com/meshd/meshd/proxy/l7"
)

// outside is an external destination that is the target of an inbound.
type outside struct {
	local     string
	authority []byte      // of requests
	http      bool        // it is declared to be HTTP/1
	tls       *tls.Config // nil: plain
	roots     *rootsFile  // nil: the system roots

	mu      sync.Mutex
	failing string // why the last handshake failed; "" if it did not
}

var errNoHTTP2 = errors.New("the destination does not support HTTP/2; is its port declared as http2 or grpc by mistake?")

// newOutside returns nil for an application of this host.
func newOutside(in proxy.Inbound) *outside {
	if in.Outside == nil {
		return nil
	}
	o := &outside{local: in.Local, authority: []byte(in.Outside.Authority), http: in.Protocol == catalog.ProtocolHTTP}
	if in.Outside.TLS == nil {
		return o
	}
	o.tls = &tls.Config{ServerName: in.Outside.TLS.ServerName, MinVersion: tls.VersionTLS12}
	if in.Outside.TLS.CAFile != "" {
		o.roots = &rootsFile{path: in.Outside.TLS.CAFile}
	}
	return o
}

// External reports whether the destination is outside the mesh.
func (a *App) External() bool { return a.outside != nil }

// Prepare changes a request for an External destination: it gets the authority of the destination, and doesn't name the caller.
func (a *App) Prepare(r *l7.Head) {
	if a.Relay == nil { // a sidecar passes the caller's authority on
		r.Authority = a.outside.authority
	}
	r.Fields = slices.DeleteFunc(r.Fields, func(f http1.Field) bool { return f.ID == http1.ForwardedClientCert })
}

// errCut means that the TLS connection was closed without close_notify.
var errCut = errors.New("the connection closed without a TLS close_notify")

// truncationConn makes close-delimited HTTP/1 bodies safe. crypto/tls treats a TCP EOF between two records like close_notify, so a
// truncated body would otherwise look complete.
type truncationConn struct{ *link.Conn }

// Read implements net.Conn.
func (c truncationConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if errors.Is(err, io.EOF) {
		err = errCut
	}
	return n, err
}

// handshake starts TLS with the server name and roots from the service definition. Mesh certificates aren't involved.
func (o *outside) handshake(ctx context.Context, nc *link.Conn, v httppool.Version) (*tls.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dial.HostTimeout)
	defer cancel()
	config := o.tls.Clone()
	switch {
	case v == httppool.V2:
		config.NextProtos = []string{link.HTTP2}
	case v == httppool.V1 && o.http:
		config.NextProtos = []string{link.HTTP1}
	}
	if o.roots != nil {
		roots, err := o.roots.read()
		if err != nil {
			return nil, fmt.Errorf("load root certificates for %s: %w", o.tls.ServerName, err)
		}
		config.RootCAs = roots
	}
	under := net.Conn(nc)
	if v != 0 {
		under = truncationConn{nc}
	}
	conn := tls.Client(under, config)
	err := conn.HandshakeContext(ctx)
	if err == nil && v == httppool.V2 && conn.ConnectionState().NegotiatedProtocol != link.HTTP2 {
		err = errNoHTTP2
	}
	if err != nil {
		return nil, fmt.Errorf("TLS handshake with %s: %w", o.tls.ServerName, err)
	}
	return conn, nil
}

// logChange logs when handshakes begin to fail, and when they succeed again.
func (o *outside) logChange(log *slog.Logger, err error) {
	text := ""
	if err != nil {
		text = err.Error()
	}
	o.mu.Lock()
	changed := text != o.failing
	o.failing = text
	o.mu.Unlock()
	switch {
	case !changed:
	case err != nil:
		log.Warn("cannot establish TLS with an external destination", slog.String("address", o.local), slog.Any("error", err))
	default:
		log.Info("established TLS with an external destination", slog.String("address", o.local))
	}
}

// rootsFile is a PEM file that is read again after it has changed.
type rootsFile struct {
	path string

	mu   sync.Mutex
	at   time.Time
	size int64
	pool *x509.CertPool
}

func (r *rootsFile) read() (*x509.CertPool, error) {
	info, err := os.Stat(r.path)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pool != nil && r.at.Equal(info.ModTime()) && r.size == info.Size() {
		return r.pool, nil
	}
	pool, err := credential.Roots(r.path)
	if err != nil {
		return nil, err
	}
	r.pool, r.at, r.size = pool, info.ModTime(), info.Size()
	return pool, nil
}
