package rejection

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/internal/retry"
)

// recheckInterval is the minimum time between two probes.
const recheckInterval = 5 * time.Second

// Monitor tracks a credential that is only used on demand, so that its repair is noticed before the next use. It
// sends nothing until Check is called, and is safe for concurrent use.
type Monitor struct {
	probe    func(context.Context) error
	due      chan struct{}
	rejected atomic.Pointer[Error]
}

// NewMonitor returns a Monitor. probe presents the current credential to its verifier, and must have a timeout.
func NewMonitor(probe func(context.Context) error) *Monitor {
	return &Monitor{probe: probe, due: make(chan struct{}, 1)}
}

// Check schedules a probe. It doesn't block.
func (m *Monitor) Check() {
	select {
	case m.due <- struct{}{}:
	default:
	}
}

// Rejected returns the verifier's latest verdict if it was a rejection, or nil. An outage doesn't change it.
func (m *Monitor) Rejected() *Error { return m.rejected.Load() }

// Run probes the credential after each Check, and for as long as it is rejected, until ctx is done.
func (m *Monitor) Run(ctx context.Context) {
	for ctx.Err() == nil {
		select {
		case <-ctx.Done():
			return
		case <-m.due:
		}

		err := m.probe(ctx)
		if rejected := In(err); rejected != nil || err == nil {
			m.rejected.Store(rejected)
		}

		if m.Rejected() != nil {
			m.Check()
		}

		retry.Sleep(ctx, recheckInterval)
	}
}
