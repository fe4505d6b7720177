package meshlink_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"math/big"
	"net"
	"net/url"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
	"github.com/meshd/meshd/proxy/tlsrecord"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// The kinds of frames, as DESIGN.md specifies them.
const (
	open, end, done                  = 0x01, 0x02, 0x03
	reset                            = 0x05
	offer, challenge, proof, verdict = 0x10, 0x11, 0x12, 0x13
)

// newLeaf returns a self-signed leaf. This package leaves verifying chains to its user.
func newLeaf() *ca.Leaf {
	key := check.Must(ca.GenerateKey())
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour), KeyUsage: x509.KeyUsageDigitalSignature,
		URIs: []*url.URL{spiffe.Service("mesh.test", "default", "web").URL()},
	}
	chain := check.Must(ca.ParseChain([][]byte{check.Must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))}))
	return check.Must(ca.NewLeaf(chain, key))
}

// side is one end of a TLS connection. It records the calls of meshlink.Trust, and the frames if it has no Link.
type side struct {
	socket *sock.Conn
	conn   *tlsrecord.Conn
	state  tls.ConnectionState

	refuses  error // returned by PeerRenewed
	peer     chan ca.Chain
	own      chan *ca.Leaf
	rejected chan error
	frames   [][]byte
}

func newSide(tb testing.TB, nc net.Conn) *side {
	tb.Helper()
	tb.Cleanup(func() { _ = nc.Close() })
	stream, _ := nc.(sock.Stream)
	return &side{socket: sock.New(stream), peer: make(chan ca.Chain, 8), own: make(chan *ca.Leaf, 8), rejected: make(chan error, 8)}
}

func (s *side) PeerRenewed(chain ca.Chain) error {
	s.peer <- chain
	return s.refuses
}

func (s *side) OwnRenewed(leaf *ca.Leaf) { s.own <- leaf }

func (s *side) ProofRejected(err error) { s.rejected <- err }

func (s *side) HandleFrame(frame []byte) error {
	s.frames = append(s.frames, append([]byte(nil), frame...))
	return nil
}

// connect runs a handshake over loopback.
func connect(tb testing.TB) (caller, destination *side) {
	tb.Helper()
	listener := check.Must(net.Listen("tcp4", "127.0.0.1:0"))
	defer func() { _ = listener.Close() }()
	caller = newSide(tb, check.Must(net.Dial("tcp4", listener.Addr().String())))
	destination = newSide(tb, check.Must(listener.Accept()))
	config := &tls.Config{MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{*newLeaf().TLS()}, InsecureSkipVerify: true}
	accepted := make(chan error)
	go func() {
		var err error
		destination.conn, destination.state, err = tlsrecord.Server(tb.Context(), destination.socket, config)
		accepted <- err
	}()
	var err error
	caller.conn, caller.state, err = tlsrecord.Client(tb.Context(), caller.socket, config)
	check.NoError(tb, errors.Join(err, <-accepted))
	return caller, destination
}

// link makes s a well-behaved side of a link for TCP sessions.
func (s *side) link(role meshlink.Role) *meshlink.Link {
	config := meshlink.Config{Role: role, Sessions: true, Trust: s}

	return check.Must(meshlink.New(s.conn, &s.state, config))
}

// raw lets the test send and receive frames on s itself.
func (s *side) raw() *side {
	s.conn.EnableFrames(s)
	return s
}

func (s *side) send(tb testing.TB, frame ...byte) {
	tb.Helper()
	check.NoError(tb, s.conn.WriteFrame(frame))
}

func soon() time.Time { return time.Now().Add(check.Timeout) }
