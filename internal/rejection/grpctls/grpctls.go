// Package grpctls provides gRPC transport credentials that record when a server rejects the client's certificate.
// gRPC itself reduces connection errors to text.
package grpctls

import (
	"context"
	"crypto/tls"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/meshd/meshd/internal/rejection"
)

// alertLifetime spans several reconnects, because a TCP reset can overtake an alert.
const alertLifetime = 5 * time.Second

// Credentials are TLS credentials for a client of one server. They are safe for concurrent use.
type Credentials struct {
	credentials.TransportCredentials

	last atomic.Pointer[alert]
}

type alert struct {
	err      error
	received time.Time
}

// New returns credentials that use config.
func New(config *tls.Config) *Credentials {
	return &Credentials{TransportCredentials: credentials.NewTLS(config)}
}

// Alert returns the error with which the server has just rejected the certificate, or nil. c may be nil.
func (c *Credentials) Alert() error {
	if c == nil {
		return nil
	}

	last := c.last.Load()
	if last == nil || time.Since(last.received) > alertLifetime {
		return nil
	}

	return last.err
}

// ClientHandshake implements credentials.TransportCredentials.
func (c *Credentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		c.record(err)

		return nil, nil, err
	}

	return &watchedConn{Conn: conn, owner: c}, info, nil
}

func (c *Credentials) record(err error) {
	if err == nil {
		c.last.Store(nil)
	} else if rejection.CertificateAlert(err) != nil {
		c.last.Store(&alert{err: err, received: time.Now()})
	}
}

// watchedConn records alerts that follow the handshake, as they do in TLS 1.3.
type watchedConn struct {
	net.Conn

	owner *Credentials
}

func (c *watchedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.owner.record(err)

	return n, err
}

// Write reads a pending alert if the connection is broken, because gRPC would close it first.
func (c *watchedConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	if err != nil && c.SetReadDeadline(time.Now().Add(100*time.Millisecond)) == nil {
		_, readErr := c.Conn.Read(make([]byte, 1))
		c.owner.record(readErr)
	}

	return n, err
}
