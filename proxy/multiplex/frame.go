// Package multiplex carries many byte streams, called channels, over one link between two proxies. It combines the data that
// channels write at about the same time into one system call, which makes small HTTP/1.1 exchanges cheaper on a busy proxy.
// It also saves new TCP sessions and requests a handshake.
//
// A channel behaves like a TCP connection. The package knows nothing about HTTP, and makes no trust or policy decisions. DESIGN.md
// specifies the frames.
package multiplex

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// The kinds of frames.
const (
	frameOpen    = 0x01
	frameReady   = 0x02
	frameData    = 0x03
	frameCredit  = 0x04
	frameEnd     = 0x05
	frameReset   = 0x06
	frameCut     = 0x07
	frameGoAway  = 0x08
	frameSession = 0x09
	frameRefund  = 0x0a

	// A receiver ignores unknown kinds from firstOptional on, and skips as many bytes as their value says.
	firstOptional = 0x80
	// framePadding is an optional frame that never has a meaning.
	framePadding = 0xff

	// flagLossy is set in the value of a go-away frame if the destination has detected packet loss.
	flagLossy = 1
)

const headerSize = 8

// The limits of the protocol, on which both sides must agree.
const (
	// initialWindow is how much each side may send on a new channel before it receives credit.
	initialWindow = 64 << 10
	// maxWindow is the most unused credit that a sender may have.
	maxWindow = 8 << 20
	// maxSessions is how many TCP sessions a link carries at once, and thus how many its failure can end.
	maxSessions = 64
	// maxSessionPayload is the maximum length of a session frame's payload.
	maxSessionPayload = 256
	// maxAccepted is how many channels a destination accepts on one link.
	maxAccepted = 1024
)

// ErrProtocol means that the remote side violated the protocol, which ends the link.
var ErrProtocol = errors.New("multiplexed link protocol violation")

// header is the start of a frame. Only data, cut, session and optional frames have a payload, and their value is its length.
type header struct {
	kind    byte
	value   int // 24 bits
	channel uint32
}

func parseHeader(b *[headerSize]byte) header {
	return header{kind: b[0], value: int(binary.BigEndian.Uint32(b[:4]) & 0xffffff), channel: binary.BigEndian.Uint32(b[4:])}
}

func (h header) encode() (b [headerSize]byte) {
	binary.BigEndian.PutUint32(b[:4], uint32(h.kind)<<24|uint32(h.value)) //nolint:gosec // values have 24 bits
	binary.BigEndian.PutUint32(b[4:], h.channel)
	return b
}

func (h header) unexpected() error {
	return fmt.Errorf("%w: unexpected frame of kind %#x with value %d on channel %d", ErrProtocol, h.kind, h.value, h.channel)
}
