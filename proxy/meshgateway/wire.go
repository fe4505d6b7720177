// Package meshgateway forwards connections between peer meshes through their mesh gateways. TLS is end to end between the proxies, so
// the gateways see only ciphertext. DESIGN.md describes the protocol and the reasons for it.
package meshgateway

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"time"
)

// The application protocols on a gateway's port.
const (
	alpnCaller = "mesh-relay" // from a proxy of the same mesh
	alpnLink   = "mesh-link"  // from a peer mesh's gateway
)

// maxMessage has room for the longest Target.
const maxMessage = 1 << 10

// Target is a port of an instance in a peer mesh. It has no address, because the peer mesh's gateway looks that up.
type Target struct {
	TrustDomain string `json:"trust_domain"`
	Node        string `json:"node"`
	ServerName  string `json:"server_name"`
}

// message is the only control message, exchanged before a connection is forwarded. Each gets a response. An empty message is a ping.
type message struct {
	// Node and Opens start a link. They identify the sender, and whether it is the side that may request a Target.
	Node  string `json:"node,omitempty"`
	Opens bool   `json:"opens,omitzero"`

	Target Target `json:"target,omitzero"`
	// HasAlternative means that the caller would rather try another gateway than wait for a link.
	HasAlternative bool `json:"has_alternative,omitzero"`
	// Waiting is how many more connections need a link.
	Waiting int    `json:"waiting,omitzero"`
	Result  result `json:"result,omitempty"`
	// TimedOut means that the next hop was silent, as opposed to refusing the connection.
	TimedOut bool `json:"timed_out,omitzero"`
}

// result is the outcome of requesting a Target. The values are used as metric labels.
type result string

const (
	carried     result = "carried"
	noLink      result = "no-link"
	referred    result = "referred" // there is no idle link, and the caller has an alternative
	draining    result = "draining"
	notExported result = "not-exported"
	unreachable result = "unreachable"
	abandoned   result = "abandoned" // the caller has disconnected
)

// err returns the error for a response whose result isn't carried.
func (m message) err() error {
	if m.TimedOut {
		return fmt.Errorf("%s: %w", m.Result.describe(), ErrOutage)
	}
	return errors.New(m.Result.describe())
}

func (r result) describe() string {
	switch r {
	case noLink, referred:
		return "it has no link to the peer mesh's gateways"
	case draining:
		return "it is not accepting new connections"
	case notExported:
		return "the peer mesh does not export that instance"
	default:
		return "the peer mesh's gateway cannot connect to the instance's host"
	}
}

func send(conn net.Conn, m message) error {
	text, _ := json.Marshal(m) // strings and numbers always marshal
	_ = conn.SetWriteDeadline(time.Now().Add(linkTimeout))
	_, err := conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(text))), text...)) //nolint:gosec // names are short
	return err
}

// receive reads one message, and never reads past its end.
func receive(conn net.Conn, within time.Duration) (m message, err error) {
	_ = conn.SetReadDeadline(time.Now().Add(within))
	framed, err := readFramed(conn, 2, maxMessage)
	if err == nil {
		err = json.Unmarshal(framed[2:], &m)
	}
	return m, err
}

func ask(conn net.Conn, m message, within time.Duration) (message, error) {
	if err := send(conn, m); err != nil {
		return message{}, err
	}
	return receive(conn, within)
}

// readFramed reads a header that ends in a two-byte length, followed by that many bytes, and returns both.
func readFramed(r io.Reader, header, limit int) ([]byte, error) {
	b := make([]byte, header)
	if _, err := io.ReadFull(r, b); err != nil {
		return nil, err
	}
	n := int(binary.BigEndian.Uint16(b[header-2:]))
	if n > limit {
		return nil, fmt.Errorf("message is too large (%d bytes, maximum %d)", n, limit)
	}
	b = append(b, make([]byte, n)...)
	_, err := io.ReadFull(r, b[header:])
	return b, err
}
