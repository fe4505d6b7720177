package feed

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/synhold"
)

// The names of a lease's sockets in the response to Hold.
const (
	leaseLog   = "log"
	leaseAgent = "agent"
)

var errNoLease = errors.New("the agent refused the lease")

// Hold asks for a synhold.Lease. The response is a "sockets" frame, which is empty if the agent refuses.
type Hold struct {
	// Network is as in proxy.Listener.
	Network string `json:"network,omitempty"`
}

// RequestLease returns a function that asks the agent at socket for a lease.
func RequestLease(socket string) func(ctx context.Context, network string) (synhold.Lease, error) {
	return func(ctx context.Context, network string) (synhold.Lease, error) {
		nc, err := system.DialWith(ctx, nil, socket)
		if err != nil {
			return synhold.Lease{}, fmt.Errorf("connect to the agent: %w", err)
		}

		c := newConn(nc)
		defer c.close()

		stop := context.AfterFunc(ctx, func() { _ = nc.SetReadDeadline(time.Now()) })
		defer stop()

		if err := c.write(Frame{Hold: &Hold{Network: network}}, nil); err != nil {
			return synhold.Lease{}, err
		}

		_, files, err := c.read()
		if err != nil {
			return synhold.Lease{}, fmt.Errorf("read from the agent: %w", err)
		}

		if len(files) != 2 {
			closeFiles(files)
			return synhold.Lease{}, errNoLease
		}

		return synhold.Lease{Log: files[0], Agent: files[1]}, nil
	}
}

// StopHolding makes the selected listeners of a proxy accept every SYN.
func (s *Server) StopHolding(proxyID string, selected func(listener string) bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	w := s.want(proxyID)

	for _, sockets := range []map[string]heldSocket{w.passed, w.offered} {
		for name, socket := range sockets {
			if selected(name) {
				synhold.SetHolding(socket.file, false)
			}
		}
	}
}

// grantLease responds to a Hold. If that fails, closing the lease ends it.
func (s *Server) grantLease(c *conn, request Hold) {
	lease, granted := s.cfg.Hold(request.Network)
	if !granted {
		_ = c.write(Frame{Sockets: &Sockets{}}, nil)
		return
	}
	defer lease.Close()

	_ = c.write(Frame{Sockets: &Sockets{Names: []string{leaseLog, leaseAgent}}}, []*os.File{lease.Log, lease.Agent})
}
