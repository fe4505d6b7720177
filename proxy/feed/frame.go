package feed

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy"
	"github.com/meshd/meshd/proxy/internal/delta"
	"github.com/meshd/meshd/proxy/tracing"
)

const (
	// MaxFrame is the longest JSON of a frame, in bytes. A longer plan travels in several frames, see Plan.More.
	MaxFrame = 4 << 20
	// maxPayload is how much content the sender puts into one frame. It leaves room below MaxFrame for what JSON adds.
	maxPayload = 1 << 20
	// maxPlanFrame replaces MaxFrame for plans. A part can't be split, and one of them holds all of a service's intentions.
	maxPlanFrame = MaxPart + maxPayload
	// MaxPart is the longest JSON of one part of a plan, in bytes.
	MaxPart = 128 << 20
	// maxDescriptors is how many descriptors the sender puts on one frame; Linux allows 253 (SCM_MAX_FD).
	maxDescriptors = 64
	// headerSize is the length before a frame's JSON.
	headerSize = 4
)

// ErrFrame is wrapped by every error about a malformed or unexpected frame.
var ErrFrame = errors.New("bad frame")

// State is what a proxy process does with new connections.
type State string

// The states.
const (
	// Starting is the state of a process that is replacing another, and isn't accepting connections yet.
	Starting State = "starting"
	Active   State = "active"
	Draining State = "draining"
)

// Frame is one message. Exactly one member is set.
type Frame struct {
	Hello     *Hello           `json:"hello,omitempty"`     // proxy to agent, first
	Applied   *Applied         `json:"applied,omitempty"`   // proxy to agent
	Bye       *Bye             `json:"bye,omitempty"`       // proxy to agent, last
	Plan      *Plan            `json:"plan,omitempty"`      // agent to proxy
	Keys      *Keys            `json:"keys,omitempty"`      // agent to proxy
	State     *SetTo           `json:"state,omitempty"`     // proxy to agent
	Sockets   *Sockets         `json:"sockets,omitempty"`   // both ways, with descriptors
	Query     *Query           `json:"query,omitempty"`     // agent to proxy
	Answer    *Answer          `json:"answer,omitempty"`    // proxy to agent
	Restart   *Restart         `json:"restart,omitempty"`   // agent to proxy
	Restarted *Restarted       `json:"restarted,omitempty"` // proxy to agent
	Shares    *Shares          `json:"shares,omitempty"`    // both ways
	Process   *proxy.Process   `json:"process,omitempty"`   // both ways, on a one-off connection: see Identify
	Batch     *tracing.Batch   `json:"batch,omitempty"`     // proxy to agent, on a one-off connection: see Deliver
	Receipt   *tracing.Receipt `json:"receipt,omitempty"`   // the response to the above
	Want      *proxy.Want      `json:"want,omitempty"`      // proxy to agent, on a one-off connection: see Want
	Wanted    *Wanted          `json:"wanted,omitempty"`    // the response to the above
	Step      *Step            `json:"step,omitempty"`      // both ways, on a TakeoverConn only
	Counters  *Counters        `json:"counters,omitempty"`  // on a TakeoverConn only

	Certificates *Certificates `json:"certificates,omitempty"` // both ways

	Hold *Hold `json:"hold,omitempty"` // proxy to agent, on a one-off connection: see RequestLease

	PushBack *PushBack `json:"push_back,omitempty"` // proxy to agent

	Close *CloseSessions `json:"close,omitempty"` // agent to proxy

	RoleQuery  *proxy.RoleQuery  `json:"role_query,omitempty"`  // proxy to agent, on a one-off connection: see RoleConfig
	RoleStatus *proxy.RoleStatus `json:"role_status,omitempty"` // the response to the above
}

// Is reports whether the frame is a Step to a stage.
func (f Frame) Is(s Stage) bool { return f.Step != nil && f.Step.To == s }

// Hello opens a session.
type Hello struct {
	Proxy        string `json:"proxy"`
	Session      string `json:"session"`
	PID          int    `json:"pid"`
	Version      string `json:"version"`
	FeatureLevel int    `json:"feature_level"`
	State        State  `json:"state"`
	// Parts are the hashes, by key, of the parts that the proxy has.
	Parts map[string]string `json:"parts,omitempty"`
	// Keys are the hashes, by identity, of the chains that the proxy has.
	Keys map[string]string `json:"keys,omitempty"`
	// Certificates is the hash of the proxy's ingress gateway certificates, or "" if it doesn't accept any.
	Certificates string `json:"certificates,omitempty"`
	// Applied is the position of the plan in force.
	Applied catalog.Position `json:"applied"`
	// First is set if the process didn't start through a hot restart.
	First bool `json:"first,omitempty"`
}

// Applied is the response to a plan, or to the keys and sockets that go with it.
type Applied struct {
	// Seq is the sequence number of the plan, or 0 if this isn't a response to a plan.
	Seq uint64 `json:"seq,omitempty"`
	// Position is the position of the current plan.
	Position catalog.Position `json:"position"`
	// Digest is a hash over the parts of the plan in force.
	Digest string `json:"digest,omitempty"`
	// Refused, if not empty, is why the proxy did not accept the plan of RefusedPosition.
	Refused         string           `json:"refused,omitempty"`
	RefusedPosition catalog.Position `json:"refused_position,omitzero"`
	// Closed is how many live connections and streams the change cut.
	Closed uint64 `json:"closed,omitempty"`
	// Open is how many connections are open.
	Open int `json:"open"`
	// Leaving is how many of them depend on the plan's Leaving root.
	Leaving int `json:"leaving,omitempty"`
	// Problems are the process's current resource shortages.
	Problems []catalog.Problem `json:"problems,omitempty"`
}

// Bye ends a session on purpose: the process is about to exit.
type Bye struct{}

// Plan is a change of the proxy's plan. All frames up to the first without More are one change, which is applied or refused as a whole.
type Plan struct {
	Seq      uint64           `json:"seq"`
	Position catalog.Position `json:"position"`
	Put      []proxy.Part     `json:"put,omitempty"`
	Drop     []string         `json:"drop,omitempty"`
	More     bool             `json:"more,omitempty"`
	// Whole, in the first frame, drops all parts that the proxy has.
	Whole bool `json:"whole,omitempty"`
	// Advance, in the first frame, writes Position into the proxy's part of kind proxy.PartPlan, which is otherwise unchanged.
	Advance bool `json:"advance,omitempty"`
	// Sum, in the first frame, asks for delta.Parts.Sum as the digest of the response. 0.7.0 neither sets nor reads it.
	Sum bool `json:"sum,omitempty"`
	// Groups are more parts to put.
	Groups []*delta.Group `json:"groups,omitempty"`
}

// Keys is a change of the leaf certificates that the proxy has.
type Keys struct {
	Put  []Key       `json:"put,omitempty"`
	Drop []spiffe.ID `json:"drop,omitempty"`
}

// Key is the wire and storage form of a leaf certificate and its private key. Formatting it prints only its identity.
type Key struct {
	ID    spiffe.ID `json:"id"`
	Chain [][]byte  `json:"chain"` // DER, leaf first
	Key   []byte    `json:"key"`   // PKCS #8
	// Consul has the certificates of ca.Leaf.Consul, under the same ID.
	Consul []Key `json:"consul,omitempty"`
}

// Format writes the identity alone, for every verb.
func (k Key) Format(w fmt.State, _ rune) { _, _ = io.WriteString(w, "key of "+k.ID.String()) }

// SetTo reports a process's state to the agent.
type SetTo struct {
	To State `json:"to"`
	// Until is when a draining process closes its remaining connections; zero means never. Open is the number remaining.
	Until time.Time `json:"until,omitzero"`
	Open  int       `json:"open,omitempty"`
	// Roster is only set by an active process.
	Roster *Roster `json:"roster,omitempty"`
	// Lost are the losses since the previous report. The Client sets it.
	Lost []proxy.Loss `json:"lost,omitempty"`
	Outlook
}

// Restart asks a proxy process to re-execute its binary and hand over to the new process.
type Restart struct {
	ID uint64 `json:"id"`
}

// Restarted is the response to Restart. It holds either the PID of the new process or an Error.
type Restarted struct {
	ID    uint64 `json:"id"`
	PID   int    `json:"pid,omitempty"`
	Error string `json:"error,omitempty"`
}

// Sockets passes listening sockets. The frame carries one descriptor per name, in the same order.
type Sockets struct {
	Names []string `json:"names,omitempty"`
	// Close names sockets that the receiver has to close.
	Close []string `json:"close,omitempty"`
}

// valid checks that a frame has exactly one member.
func (f Frame) valid() error {
	n := 0
	for _, member := range reflect.ValueOf(f).Fields() {
		if !member.IsNil() {
			n++
		}
	}
	if n != 1 {
		return fmt.Errorf("%w: found %d known fields, expected one; the remote side may be a much newer version", ErrFrame, n)
	}
	return nil
}

// AppendFrame appends the wire form of f to dst.
func AppendFrame(dst []byte, f Frame) ([]byte, error) {
	if err := f.valid(); err != nil {
		return dst, err
	}
	data, err := json.Marshal(withCapabilities(f))
	if err != nil {
		return dst, fmt.Errorf("%w: encode JSON: %w", ErrFrame, err)
	}
	limit := MaxFrame
	if f.Plan != nil {
		limit = maxPlanFrame
	}
	if len(data) > limit {
		return dst, fmt.Errorf("%w: too large to send (%d bytes, maximum %d)", ErrFrame, len(data), limit)
	}
	dst = binary.BigEndian.AppendUint32(dst, uint32(len(data))) //nolint:gosec // bounded above
	return append(dst, data...), nil
}

// ReadFrame reads one frame. It returns io.EOF at a clean end between frames; errors about content wrap ErrFrame. It allocates memory
// only as bytes arrive.
func ReadFrame(r io.Reader) (Frame, error) { return readFrame(r, MaxFrame) }

func readFrame(r io.Reader, limit int64) (Frame, error) {
	var header [headerSize]byte
	if n, err := io.ReadFull(r, header[:]); err != nil {
		if n == 0 && errors.Is(err, io.EOF) {
			return Frame{}, io.EOF
		}
		return Frame{}, fmt.Errorf("read a frame's length: %w", err)
	}
	length := int64(binary.BigEndian.Uint32(header[:]))
	if length > limit {
		return Frame{}, fmt.Errorf("%w: too large (%d bytes, maximum %d)", ErrFrame, length, limit)
	}
	var data bytes.Buffer
	if _, err := io.CopyN(&data, r, length); err != nil {
		if errors.Is(err, io.EOF) {
			err = io.ErrUnexpectedEOF
		}
		return Frame{}, fmt.Errorf("read a frame of %d bytes: %w", length, err)
	}
	var f Frame
	if err := json.Unmarshal(data.Bytes(), &f); err != nil {
		return Frame{}, fmt.Errorf("%w: %w", ErrFrame, err)
	}
	return f, f.valid()
}
