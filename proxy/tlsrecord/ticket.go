package tlsrecord

import (
	"bytes"
	"crypto/tls"
	"net"
)

// A TicketReceiver is a session cache that gets a session ticket if that is the first record after the handshake. The ticket
// arrives during a read, so the connection must not start with RoundTrip, which would take it for stale data. Other caches get none.
type TicketReceiver interface {
	tls.ClientSessionCache
	// ExpectsTicket is called after the handshake. If it returns true, the handshake's memory is held until the first record.
	ExpectsTicket(state *tls.ConnectionState) bool
}

// ticketDecoder is the crypto/tls side of a finished handshake, which alone can derive a ticket's secret.
type ticketDecoder struct {
	conn    *tls.Conn
	records *recordConn
}

// decode passes the first record, still encrypted, to crypto/tls, which puts the ticket in the session cache.
func (d *ticketDecoder) decode(record []byte) {
	d.records.Transport = replayConn{Transport: d.records.Transport, record: bytes.NewReader(record)}

	_, _ = d.conn.Read(make([]byte, 1)) // it fails at the end of the record
}

// replayConn cuts crypto/tls off from the connection, whose keys and sequence numbers now belong to a Conn.
type replayConn struct {
	Transport
	record *bytes.Reader
}

// Read implements [net.Conn].
func (c replayConn) Read(p []byte) (int, error) { return c.record.Read(p) }

// Write implements [net.Conn].
func (replayConn) Write([]byte) (int, error) { return 0, net.ErrClosed }
