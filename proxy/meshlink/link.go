// Package meshlink implements the control protocol of a link, which is a mutual TLS connection between two proxies. The protocol
// lets a link carry one TCP session after another, and lets either side prove a renewed certificate without
// reconnecting. Its messages are frames of package tlsrecord, so data passes through a link unchanged.
//
// The package makes no trust or policy decisions. DESIGN.md specifies the frames.
package meshlink

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy/tlsrecord"
)

// ErrProtocol means that the remote side violated the protocol. The link can't be used any further.
var ErrProtocol = errors.New("link protocol violation")

// Role identifies one side of a link. The values are part of the signed proof.
type Role byte

// The roles.
const (
	Caller      Role = 1 // the TLS client
	Destination Role = 2 // the TLS server
)

func (r Role) other() Role { return Caller + Destination - r }

// The kinds of frames. A frame's first byte is its kind.
const (
	frameOpen = 0x01
	frameEnd  = 0x02
	frameDone = 0x03
	// frameReserve is frameOpen with a ticket.
	frameReserve = 0x04
	frameReset   = 0x05

	frameOffer     = 0x10
	frameChallenge = 0x11
	frameProof     = 0x12
	frameVerdict   = 0x13

	// A receiver ignores unknown kinds from firstOptional on, so they can be added without a new ALPN protocol.
	firstOptional  = 0x80
	frameCut       = 0x80
	frameQuickAcks = 0x81
)

const (
	exporterLabel = "EXPORTER-meshd-link-renewal"
	exporterSize  = 32
)

// Trust makes the decisions about a link's certificates. Its methods are called one at a time, on a goroutine of the link.
type Trust interface {
	// PeerRenewed is called when the remote side has proved that it holds the key of chain's leaf. Nothing else about chain has been
	// verified. It returns nil to accept the chain.
	PeerRenewed(chain ca.Chain) error
	// OwnRenewed is called when the remote side has accepted a leaf that was passed to Link.Renew.
	OwnRenewed(leaf *ca.Leaf)
	// ProofRejected is called when this side rejects a proof, for any reason.
	ProofRejected(err error)
}

// Config describes one side of a link.
type Config struct {
	Role Role
	// Sessions is set if the link carries TCP sessions. Otherwise, its owner uses the tlsrecord.Conn directly.
	Sessions bool
	// Trust is required.
	Trust Trust
}

// Link is one side of a link. Renew and Close may be called from any goroutine.
type Link struct {
	conn     *tlsrecord.Conn
	trust    Trust
	exporter [exporterSize]byte // unique to this TLS connection
	role     Role
	sessions bool

	// Only the reading goroutine uses these fields.
	boundary       sessionFrame // the frame that reads have stopped at
	resetMayFollow bool         // the last session frame was an end frame, after which its sender can still reset
	strayData      error        // set once data has arrived outside of a session

	mu      sync.Mutex
	renewal *renewal // nil until the first renewal
}

// New enables the protocol on a connection that has negotiated it, and that hasn't been read from. state is the handshake's result.
func New(conn *tlsrecord.Conn, state *tls.ConnectionState, cfg Config) (*Link, error) {
	exporter, err := state.ExportKeyingMaterial(exporterLabel, nil, exporterSize)
	if err != nil {
		return nil, fmt.Errorf("export the link's keying material: %w", err)
	}
	l := &Link{
		conn: conn, trust: cfg.Trust, exporter: [exporterSize]byte(exporter),
		role: cfg.Role, sessions: cfg.Sessions,
	}
	conn.EnableFrames((*frameHandler)(l))
	return l, nil
}

// NetConn returns the connection underneath TLS.
func (l *Link) NetConn() net.Conn { return l.conn.NetConn() }

// Close closes the connection without a close_notify, so a session in progress doesn't appear to end normally. Data that has
// already been written is still delivered.
func (l *Link) Close() { _ = l.NetConn().Close() }

// Poll handles the renewal frames that have arrived on a link that isn't being read. See tlsrecord.Conn.Poll.
func (l *Link) Poll() { l.conn.Poll() }

// frameHandler is a Link in its role as a tlsrecord.FrameHandler.
type frameHandler Link

// HandleFrame implements tlsrecord.FrameHandler.
func (h *frameHandler) HandleFrame(frame []byte) error {
	l := (*Link)(h)
	switch kind := frame[0]; {
	case kind >= frameOpen && kind <= frameReset && l.sessions && len(frame) >= 2:
		l.boundary = parseSessionFrame(frame)
		return tlsrecord.ErrBoundary
	case kind >= frameOffer && kind <= frameVerdict:
		return l.receiveRenewal(frame)
	case kind == frameCut:
		l.receiveCut(frame[1:])
		return nil
	case kind == frameQuickAcks:
		l.receiveQuickAcks(frame[1:])
		return nil
	case kind >= firstOptional:
		return nil
	default:
		return fmt.Errorf("%w: unexpected frame of kind %#x (%d bytes)", ErrProtocol, kind, len(frame))
	}
}
