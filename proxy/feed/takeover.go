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
	// StageEnd asks the old process to exit within Step.Within, because the new one was told to stop.
	StageEnd Stage = "end"
)

// Step reports this process's stage to the other process.
type Step struct {
	To Stage `json:"to"`
	// Within goes with StageEnd, in nanoseconds.
	Within time.Duration `json:"within,omitempty"`
	// Supervised offers, with StageReady, to supervise all old processes through their own sockets, and accepts with StageServe. The
	// old process then sends Counters only once, in a format that the two processes define. 0.6.0 and earlier never set it.
	Supervised bool `json:"supervised,omitempty"`
}

// Counters holds the accumulated metrics of a process and its predecessors, as length-delimited protobuf metric families. All frames up
// to the first one without More form a single set, which replaces the previous set.
type Counters struct {
	Families []byte `json:"families,omitempty"`
	More     bool   `json:"more,omitempty"`
	// Generations is the number of draining processes: this one and its predecessors.
	Generations int `json:"generations"`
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

// WriteStage reports this process's stage to the other process. within applies only to StageEnd.
func (c *TakeoverConn) WriteStage(to Stage, within time.Duration) error {
	return c.WriteStep(Step{To: to, Within: within})
}

// WriteStep is like WriteStage, but can set every field.
func (c *TakeoverConn) WriteStep(step Step) error { return c.conn.write(Frame{Step: &step}, nil) }

// WriteSockets passes sockets by name. The caller retains ownership of them.
func (c *TakeoverConn) WriteSockets(sockets map[string]*os.File) error {
	return c.conn.writeSockets(sockets)
}

// WriteCounters sends the accumulated metrics, split across frames as needed.
func (c *TakeoverConn) WriteCounters(families []byte, generations int) error {
	for more := true; more; {
		part := families[:min(len(families), maxPayload)]
		families = families[len(part):]
		more = len(families) > 0
		if err := c.conn.write(Frame{Counters: &Counters{Families: part, More: more, Generations: generations}}, nil); err != nil {
			return err
		}
	}
	return nil
}

// Close closes the connection, and unblocks any pending Read.
func (c *TakeoverConn) Close() { _ = c.conn.uc.Close() }
