package dataplane

import (
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/detect"
	"github.com/meshd/meshd/proxy/sock"
)

const (
	// alpnPostgres must be negotiated when a PostgreSQL client starts TLS without an SSLRequest (sslnegotiation=direct).
	alpnPostgres       = "postgresql"
	postgresSSLRequest = "\x00\x00\x00\x08\x04\xd2\x16\x2f"
	// postgresAccept and postgresDecline are the responses to a request for encryption.
	postgresAccept  = 'S'
	postgresDecline = 'N'
	// postgresNeedsTLS holds the fields of an ErrorResponse. PostgreSQL uses the same SQLSTATE when pg_hba.conf requires TLS.
	postgresNeedsTLS = "SFATAL\x00VFATAL\x00C28000\x00Mthis gateway requires TLS: connect by hostname with sslmode=require or sslmode=verify-full\x00\x00"
)

var (
	errPostgresPlaintext = errors.New("the PostgreSQL client did not request TLS, so it sent no server name")
	errPostgresCancel    = errors.New("an unencrypted PostgreSQL cancel request has no server name to route by")
	errPostgresGSS       = errors.New("the PostgreSQL client requested GSSAPI encryption twice")
	errPostgresNoTLS     = errors.New("the database declined TLS: enable ssl in PostgreSQL, or use a tls listener instead of passthrough")
)

// negotiatePostgres handles the plaintext packets that a PostgreSQL client sends before its TLS handshake, and reports whether the client
// sent an SSLRequest. It consumes nothing from other clients. It never reads past a packet, so any bytes that were injected after
// the SSLRequest go to the TLS handshake and fail it.
func negotiatePostgres(nc *sock.Conn) (sslRequest bool, err error) {
	for range 2 { // a client with Kerberos credentials asks for GSSAPI encryption first
		var packet detect.PostgresPacket
		var size int
		err := peekUntil(nc, func(b []byte) (bool, error) {
			packet, size = detect.Postgres(b)
			return packet != detect.PostgresUndecided, nil
		})
		if err != nil || packet == detect.NotPostgres {
			return false, err
		}
		// Closing a socket with unread data sends a reset, which could overtake the error response.
		if _, err := io.CopyN(io.Discard, nc, int64(size)); err != nil {
			return false, err
		}
		switch packet {
		case detect.PostgresSSLRequest:
			_, err := nc.Write([]byte{postgresAccept})
			return true, err
		case detect.PostgresGSSRequest:
			if _, err := nc.Write([]byte{postgresDecline}); err != nil {
				return false, err
			}
		case detect.PostgresCancel:
			return false, errPostgresCancel
		default:
			response := binary.BigEndian.AppendUint32([]byte{'E'}, uint32(4+len(postgresNeedsTLS)))
			_, _ = nc.Write(append(response, postgresNeedsTLS...)) // the client is rejected either way
			return false, errPostgresPlaintext
		}
	}
	return false, errPostgresGSS
}

// offerPostgres makes a TLS listener select alpnPostgres for the clients that offer it. Listing it in NextProtos would reject
// every client that offers only other protocols.
func offerPostgres(config *tls.Config) {
	postgres := config.Clone()
	postgres.NextProtos = []string{alpnPostgres}
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (chosen *tls.Config, err error) {
		if slices.Contains(hello.SupportedProtos, alpnPostgres) {
			chosen = postgres
		}
		return chosen, nil
	}
}

// replaySSLRequest repeats a passthrough client's SSLRequest to the database, which then expects the client's TLS handshake.
// The gateway had to accept the request itself, because the server name that selects the database arrives only afterward.
func replaySSLRequest(server sock.Duplex, timeout time.Duration) error {
	timer := time.AfterFunc(timeout, func() { sock.Reset(server) })
	var response [1]byte
	_, err := io.WriteString(server, postgresSSLRequest)
	if err == nil {
		_, err = io.ReadFull(server, response[:])
	}
	switch {
	case !timer.Stop():
		return fmt.Errorf("the database did not respond to the SSLRequest within %s", timeout)
	case err != nil:
		return fmt.Errorf("send the SSLRequest to the database: %w", err)
	case response[0] != postgresAccept:
		return errPostgresNoTLS
	default:
		return nil
	}
}
