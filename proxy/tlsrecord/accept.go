package tlsrecord

import (
	"crypto/tls"
	"net"

	"github.com/meshd/meshd/proxy/sock"
)

// A Session is an established TLS connection of any version.
type Session interface {
	net.Conn
	ReadPooled(b sock.BufferSource) (int, error)
	CloseWrite() error
}

// Accept is like [Server], but for clients outside the mesh. They may resume sessions, disconnect between records
// without close_notify, and use TLS 1.2, which crypto/tls continues to handle. t's deadline limits the handshake. Each
// handshake uses a copy of config, so session tickets require WrapSession and UnwrapSession.
func Accept(t Transport, config *tls.Config) (Session, tls.ConnectionState, error) {
	var s secrets
	config = s.capture(config)
	serverName := recordServerName(config)
	ahead := &readAheadConn{Transport: t}
	records := &recordConn{Transport: ahead, keepsWritten: true}
	conn := tls.Server(records, config)
	err := conn.Handshake() //nolint:noctx // see above
	state, written := conn.ConnectionState(), records.takeWritten()
	if err != nil {
		state.ServerName = *serverName // crypto/tls sets it only once it has agreed on the parameters
		return nil, state, err
	}
	if state.Version != tls.VersionTLS13 {
		return tls12Conn{sock.TLSConn{Conn: conn}, t}, state, nil
	}
	c, err := newConn(ahead, &state, false, s)
	if err != nil {
		return nil, state, err
	}
	c.in.lenient = true
	c.out.keys.skipOwn(written)
	return c, state, nil
}

// recordServerName makes the handshake that uses config store the client's SNI in the result.
func recordServerName(config *tls.Config) *string {
	var serverName string

	choose := config.GetConfigForClient
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (chosen *tls.Config, err error) {
		serverName = hello.ServerName
		if choose != nil {
			chosen, err = choose(hello)
		}
		return chosen, err
	}

	return &serverName
}

// capture returns a copy of config that writes the secrets of a handshake to s.
func (s *secrets) capture(config *tls.Config) *tls.Config {
	config = config.Clone()
	config.KeyLogWriter = s
	if choose := config.GetConfigForClient; choose != nil {
		config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			chosen, err := choose(hello)
			if chosen != nil { // it replaces config, so it must capture the secrets too
				chosen = chosen.Clone()
				chosen.KeyLogWriter = s
			}
			return chosen, err
		}
	}
	return config
}

// skipOwn advances the sequence number past the records that crypto/tls sealed with these keys, such as tickets, so that no nonce is
// reused. It finds them by trial decryption, and assumes nothing about their number. It overwrites written.
func (k *trafficKeys) skipOwn(written []byte) {
	for len(written) >= headerSize {
		header, payload := written[:headerSize], written[headerSize:][:payloadSize(written)]
		written = written[headerSize+len(payload):]
		if _, err := k.aead.Open(payload[:0], k.nextNonce(), payload, header); err != nil {
			k.seq--
		}
	}
}

// tls12Conn is a TLS 1.2 session. It keeps its buffers while idle.
type tls12Conn struct {
	sock.TLSConn
	t Transport
}

// NetConn returns the connection that was given to Accept.
func (c tls12Conn) NetConn() net.Conn { return c.t }
