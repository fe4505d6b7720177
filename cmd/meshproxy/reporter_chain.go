package meshproxy

import (
	"bytes"
	"context"
	"log/slog"
	"time"

	"github.com/meshd/meshd/proxy/feed"
)

// chainReporter reports to a successor that doesn't supervise old processes, as in 0.6.0 and earlier. This process then remains
// their supervisor, and sends the sum of all counters over the takeover connection.
type chainReporter struct {
	successor *feed.TakeoverConn
	log       *slog.Logger
	counters  *counters
	reported  []byte
}

// follow delivers a stop order when the successor stops or exits. Without a timeout from the successor, it uses the given one.
func (r *chainReporter) follow(ctx context.Context, events drainEvents, timeout time.Duration) {
	for {
		frame, _, err := r.successor.Read(time.Time{})
		switch {
		case err != nil:
			deliver(ctx, events.orders, unsupervisedOrder(timeout))
			return
		case frame.Is(feed.StageEnd):
			deliver(ctx, events.orders, stopOrder(frame.Step.Within))
		}
	}
}

func (r *chainReporter) report(time.Time) {
	current, err := r.counters.encode()
	if err == nil && r.reported != nil && bytes.Equal(current, r.reported) {
		return
	}
	if err == nil {
		err = r.successor.WriteCounters(current, 1) // the true number of processes could block the successor's next upgrade
	}
	if err != nil {
		r.log.Debug("cannot pass counters to the new process", slog.Any("error", err))
	}

	r.reported = current
}

func (r *chainReporter) finish() {
	r.report(time.Time{})
	r.successor.Close()
}
