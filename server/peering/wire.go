package peering

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/netguard"
	"github.com/meshd/meshd/server/state"
)

const (
	alpn = "mesh-peering/1"
	// nameSuffix is the suffix of the TLS server name. The rest of the name selects the pairing.
	nameSuffix = ".peering.mesh"
	// KeyPurpose is the purpose that a pairing's key is wrapped for.
	KeyPurpose = "key of a peering"

	maxFrame     = 192 << 10
	dialTimeout  = 3 * time.Second
	dialStagger  = 500 * time.Millisecond
	silenceLimit = 10 * time.Second
	// heartbeatLimit replaces silenceLimit once the peer has sent a heartbeat. After a longer cut, a new connection
	// recovers sooner than TCP's retransmissions.
	heartbeatLimit = 4 * time.Second
	// writeTimeout is longer than a peer takes to store the largest catalog.
	writeTimeout = time.Minute
)

// frame is one message between the servers of two meshes.
type frame struct {
	// Secret is a peering token's secret.
	Secret []byte      `json:"secret,omitempty"`
	Site   *state.Site `json:"site,omitempty"`
	// Have holds digests of the parts of the receiver's catalog that the sender has stored. Listed marks the end of the digests.
	Have   map[catalog.Name]ca.Hash `json:"have,omitempty"`
	Listed bool                     `json:"listed,omitzero"`
	// Service is replaced by Value, a peers.Service, or deleted if Value is empty. The change takes effect at the next Commit.
	Service catalog.Name    `json:"service,omitzero"`
	Value   json.RawMessage `json:"value,omitempty"`
	Commit  bool            `json:"commit,omitzero"`
	// Instance is replaced by Value, a peers.ListedInstance, or deleted if Value is empty. The change takes effect at the
	// next ListingCommit.
	Instance      *catalog.InstanceKey `json:"instance,omitzero"`
	ListingCommit bool                 `json:"listing_commit,omitzero"`
	// Withheld is a service that is too large to list, until it is Relisted. It removes the service's instances. Both take
	// effect at the next ListingCommit.
	Withheld  catalog.Name `json:"withheld,omitzero"`
	Relisted  catalog.Name `json:"relisted,omitzero"`
	Heartbeat bool         `json:"heartbeat,omitzero"`
	// Ping is echoed as Pong, along with the value for state.PeerStream.Trusts, and the Age of the responding server's state.
	Ping   time.Duration `json:"ping,omitzero"`
	Pong   time.Duration `json:"pong,omitzero"`
	Age    time.Duration `json:"age,omitzero"`
	Trusts ca.Hash       `json:"trusts,omitzero"`
	// Removed ends the peering. Error only closes the connection.
	Removed bool   `json:"removed,omitzero"`
	Error   string `json:"error,omitempty"`
}

var errRefused = errors.New("rejected by the other mesh")

// wire is a framed connection. Only one goroutine may read, but any may write.
type wire struct {
	conn       *tls.Conn
	heartbeats bool                      // the other side sends them; only the reader uses it
	heard      atomic.Pointer[time.Time] // when data last arrived
}

// Read implements io.Reader. A large frame on a slow link counts as a sign of life while it arrives.
func (w *wire) Read(buffer []byte) (int, error) {
	if w.heartbeats {
		_ = w.conn.SetReadDeadline(time.Now().Add(heartbeatLimit))
	}

	n, err := w.conn.Read(buffer)
	if n > 0 {
		w.heard.Store(new(time.Now()))
	}

	return n, err
}

// silence returns how long ago data last arrived.
func (w *wire) silence() time.Duration {
	return time.Since(*cmp.Or(w.heard.Load(), &time.Time{}))
}

func (w *wire) close() { _ = w.conn.NetConn().Close() }

// key returns the hash of the key that the other side has proved to own.
func (w *wire) key() ca.Hash { return ca.KeyOf(w.conn.ConnectionState().PeerCertificates[0]) }

func (w *wire) write(f frame) error {
	text, err := json.Marshal(f) //nolint:gosec // the secret is sent to the mesh that issued it
	if err == nil {
		_ = w.conn.SetWriteDeadline(time.Now().Add(writeTimeout))
		_, err = w.conn.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(text))), text...)) //nolint:gosec // see maxFrame
	}
	return err
}

func (w *wire) writeAll(frames []frame) error {
	for _, f := range frames {
		if err := w.write(f); err != nil {
			return err
		}
	}

	return nil
}

// refuse sends err to the remote side, unless it is nil.
func (w *wire) refuse(err error) {
	if err != nil {
		defer time.AfterFunc(time.Second, w.close).Stop()
		_ = w.write(frame{Error: err.Error()}) // the connection ends anyway
	}
}

func (w *wire) read() (frame, error) {
	_ = w.conn.SetReadDeadline(time.Now().Add(silenceLimit))
	f, err := readFrame(w)
	w.heartbeats = w.heartbeats || f.Heartbeat
	return f, err
}

func readFrame(r io.Reader) (f frame, err error) {
	var n uint32
	if err := binary.Read(r, binary.BigEndian, &n); err != nil {
		return f, err
	}
	if n > maxFrame {
		return f, fmt.Errorf("message too large: %d bytes, the limit is %d", n, maxFrame)
	}
	text := make([]byte, n)
	if _, err = io.ReadFull(r, text); err == nil {
		err = json.Unmarshal(text, &f)
	}
	if err == nil && f.Error != "" {
		err = fmt.Errorf("%w: %s", errRefused, f.Error)
	}
	return f, err
}

func (w *wire) ask(f frame) (frame, error) {
	if err := w.write(f); err != nil {
		return frame{}, err
	}
	return w.read()
}

// describe returns an error's text, sanitized for terminals because the remote side controls parts of it. It omits ports, which would make
// each attempt look like a new failure.
func describe(err error) string {
	if op, ok := errors.AsType[*net.OpError](err); ok {
		err = op.Err
	}
	if errors.Is(err, io.EOF) {
		return "the remote side closed the connection"
	}
	return printable(err.Error())
}

// printable shortens text, and removes its control characters.
func printable(text string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsPrint(r) {
			return ' '
		}
		return r
	}, fmt.Sprintf("%.400s", text))
}

// newPairing returns a pairing with a new key.
func (m *Manager) newPairing() (p state.Pairing, err error) {
	seed := make([]byte, ed25519.SeedSize)
	_, _ = rand.Read(seed) // never fails
	public, err := x509.MarshalPKIXPublicKey(ed25519.NewKeyFromSeed(seed).Public())
	if err == nil {
		p.Own = sha256.Sum256(public)
		p.Key, err = m.cfg.Key.Wrap(KeyPurpose, ca.NewSecret(seed))
	}
	return p, err
}

// config returns the TLS configuration for either side. Certificates only carry keys, which the caller compares.
func (m *Manager) config(p state.Pairing) (*tls.Config, error) {
	seed, err := m.cfg.Key.Unwrap(KeyPurpose, p.Key)
	if err != nil {
		return nil, err
	}
	key, template := ed25519.NewKeyFromSeed(seed.Reveal()), &x509.Certificate{}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	return &tls.Config{
		MinVersion: tls.VersionTLS13, SessionTicketsDisabled: true, NextProtos: []string{alpn},
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		ClientAuth:   tls.RequireAnyClientCert, InsecureSkipVerify: true, //nolint:gosec // see above
	}, err
}

func serverName(key ca.Hash) string { return hex.EncodeToString(key[:16]) + nameSuffix }

// Owns reports whether a TLS server name is for peering. Such a connection uses Manager.TLS, under which its certificate proves no mesh
// identity, so it must only be passed to Manager.Serve.
func Owns(serverName string) bool { return strings.HasSuffix(serverName, nameSuffix) }

// TLS returns the configuration for a server name for which Owns returns true.
func (m *Manager) TLS(serverName string) (*tls.Config, error) {
	name, pairing := m.pairingFor(serverName)
	if name == "" {
		return nil, errors.New("no peering matches this server name")
	}
	return m.config(pairing)
}

func (m *Manager) pairingFor(asked string) (string, state.Pairing) {
	for name, rec := range state.Pairings.All(m.cfg.State.Snapshot()) {
		if !rec.Value.Token.IsZero() && serverName(rec.Value.Own) == asked {
			return name, rec.Value
		}
	}
	return "", state.Pairing{}
}

// dial returns a connection to any server that has the key theirs. It tries the fallback addresses last.
func (m *Manager) dial(ctx context.Context, name string, p state.Pairing, theirs ca.Hash, addresses []string, fallback ...string) (*wire, error) {
	config, err := m.config(p)
	if err != nil {
		return nil, err
	}
	config.ServerName = serverName(theirs)
	config.VerifyConnection = func(cs tls.ConnectionState) error {
		if ca.KeyOf(cs.PeerCertificates[0]) != theirs {
			return errors.New("it is not the mesh that created the token")
		}
		return nil
	}
	if spec, _ := state.Peers.Get(m.cfg.State.Snapshot(), name); len(spec.Value.Servers) > 0 {
		addresses, fallback = spec.Value.Servers, nil
	}

	var order []string
	for _, i := range mathrand.Perm(len(addresses)) { //nolint:gosec // a reachable server without a leader must not be tried first every time
		order = append(order, addresses[i])
	}
	for _, address := range fallback {
		if !slices.Contains(order, address) {
			order = append(order, address)
		}
	}

	return dialAny(ctx, &tls.Dialer{NetDialer: &net.Dialer{Timeout: dialTimeout, Control: netguard.Control}, Config: config}, order)
}

// dialAny returns the first connection that succeeds. It starts the attempts in order, and overlaps them, so that a
// silent address delays the next by only dialStagger.
func dialAny(ctx context.Context, dialer *tls.Dialer, addresses []string) (*wire, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var (
		attempts sync.WaitGroup
		winner   atomic.Pointer[wire]
		failures = make([]string, len(addresses))
	)

	for i, address := range addresses {
		done := make(chan struct{})

		attempts.Go(func() {
			defer close(done)

			conn, err := dialer.DialContext(ctx, "tcp", address)
			if secure, ok := conn.(*tls.Conn); ok {
				if w := (&wire{conn: secure}); !winner.CompareAndSwap(nil, w) {
					w.close()
				}
				cancel()
				return
			}

			if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "remote error" {
				err = errors.New("it does not recognize this peering: the server belongs to a different mesh, or the peer was removed on that side")
			}
			failures[i] = address + ": " + describe(err)
		})

		select {
		case <-done:
		case <-ctx.Done():
		case <-time.After(dialStagger):
		}
	}

	attempts.Wait()

	if w := winner.Load(); w != nil {
		return w, nil
	}

	slices.Sort(failures)
	return nil, fmt.Errorf("cannot connect to any of the peer's servers: %s", strings.Join(failures, "; "))
}
