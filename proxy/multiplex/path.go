package multiplex

import (
	"errors"
	"time"

	"github.com/meshd/meshd/proxy/sock"
)

const (
	// lossInterval is the minimum time between two checks for packet loss.
	lossInterval = 250 * time.Millisecond
	// A path is lossy once it has lost lossBurst more segments than one in segmentsPerLoss.
	segmentsPerLoss = 1000
	lossBurst       = 2
)

// The reasons for which a path isn't suitable for multiplexing.
var (
	ErrLossy       = errors.New("the network path is losing packets")
	ErrUnsupported = errors.New("multiplexing is not available for this endpoint")
)

// lossMeter detects packet loss in the direction in which this side sends. It is a leaky bucket: lost segments fill it, and sent
// segments drain it.
type lossMeter struct {
	next  int64 // the sock.Nanotime of the next check
	last  sock.PathStats
	level int64
}

// lossy reports whether the path is lossy. Between checks, it returns false.
func (m *lossMeter) lossy(conn Conn) bool {
	now := sock.Nanotime()
	if now < m.next {
		return false
	}
	m.next = now + int64(lossInterval)
	stats, known := conn.PathStats()
	lost := int32(stats.Lost - m.last.Lost) //nolint:gosec // the counter wraps around, and can decrease
	m.level = max(0, m.level+int64(lost)*segmentsPerLoss-int64(stats.Sent-m.last.Sent))
	m.last = stats
	return !known || m.level > lossBurst*segmentsPerLoss
}
