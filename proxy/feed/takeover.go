package feed

import (
	"fmt"
	"net"
	"os"
	"time"
)

// TakeoverConn connects a mesh-proxy process to its successor over a socket pair, one end of which the new process inherits. "step"
// frames report progress, "sockets" frames pass the listening sockets, and "counters" frames pass the old process's metrics. One
// goroutine may read while another writes. Create it with NewTakeoverPair or NewTakeoverConn.
type TakeoverConn struct{ conn *conn }

// Stage is a step in the handover between two processes.
type Stage string

// The stages, in order. If anything fails before StageServe, the old process keeps serving.
const (
	// StageSockets: the old process has passed all its sockets.
	StageSockets Stage = "take"
	// StageReady: the new process has a plan in force, and could accept connections.
	StageReady Stage = "ready"
	// StageServe: the old process allows the new one to accept connections.
	StageServe Stage = "serve"
	// StageServing: the new process accepts connections. The old one stops accepting, and drains.
	StageServing Stage = "serving"
)

// Step reports this process's stage to the other process.
type Step struct {
	To Stage `json:"to"`
	// Supervised is set by every version that supervises old processes through their own sockets. Both sides abort the handover
	// without it. 0.7.0 would instead close its sessions within ten minutes.
	Supervised bool `json:"supervised,omitempty"`
}

// Counters holds the accumulated metrics of a process and its predecessors, in a format that the two processes define. The old process
// sends them once, in all frames up to the first one without More.
type Counters struct {
	Families []byte `json:"families,omitempty"`
	More     bool   `json:"more,omitempty"`
}

// NewTakeoverConn returns a connection for an inherited end of the socket pair. It takes ownership of f.
func NewTakeoverConn(f *os.File) (*TakeoverConn, error) {
	nc, err := net.FileConn(f)
	_ = f.Close()
	if err != nil {
		return nil, fmt.Errorf("use an inherited socket: %w", err)
	}
	uc, ok := nc.(*net.UnixConn)
	if !ok {
		_ = nc.Close()
		return nil, fmt.Errorf("use an inherited socket: expected a Unix socket, got %s", nc.LocalAddr().Network())
	}
	return &TakeoverConn{conn: newConn(uc)}, nil
}

// Read returns the next frame, and the descriptors that came with it, which the caller owns. It blocks until by, or without a limit if by is
// zero. io.EOF means that the other process has ended.
func (c *TakeoverConn) Read(by time.Time) (Frame, []*os.File, error) {
	if err := c.conn.uc.SetReadDeadline(by); err != nil {
		return Frame{}, nil, fmt.Errorf("read from the other process: %w", err)
	}
	f, files, err := c.conn.read()
	if err != nil {
		closeFiles(c.conn.received)
		c.conn.received = nil
	}
	return f, files, err
}

// WriteStage reports this process's stage to the other process.
func (c *TakeoverConn) WriteStage(to Stage) error {
	return c.conn.write(Frame{Step: &Step{To: to, Supervised: true}}, nil)
}

// WriteSockets passes sockets by name. The caller retains ownership of them.
func (c *TakeoverConn) WriteSockets(sockets map[string]*os.File) error {
	return c.conn.writeSockets(sockets)
}

// WriteCounters sends the accumulated metrics, split across frames as needed.
func (c *TakeoverConn) WriteCounters(families []byte) error {
	for more := true; more; {
		part := families[:min(len(families), maxPayload)]
		families = families[len(part):]
		more = len(families) > 0
		if err := c.conn.write(Frame{Counters: &Counters{Families: part, More: more}}, nil); err != nil {
			return err
		}
	}
	return nil
}

// Close closes the connection, and unblocks any pending Read.
func (c *TakeoverConn) Close() { _ = c.conn.uc.Close() }
