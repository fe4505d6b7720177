package logs

import (
	"bytes"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// maxQueued limits the bytes that wait for the reader, in addition to the batch that is being written.
	maxQueued = 1 << 20
	// waitBudget is how long callers may wait for their lines in any one second. A healthy reader takes microseconds, so
	// the lines that precede a panic or SIGKILL have already been written.
	waitBudget = 10 * time.Millisecond
)

// queue decouples callers from a writer that may fail or block. It has a goroutine only while it has lines.
type queue struct {
	out           io.Writer
	warningPrefix string // precedes the warning about dropped lines
	dropped       atomic.Uint64

	mu          sync.Mutex
	lines       [][]byte
	size        int           // bytes in lines
	evicted     int           // lines dropped from the front of lines
	drained     chan struct{} // closed when the goroutine exits; nil if there is none
	stalled     bool          // a caller has given up waiting for this goroutine
	budget      time.Duration // what remains of waitBudget
	budgetSince time.Time

	// These fields belong to the goroutine.
	unreported int  // dropped lines that no warning has mentioned
	midLine    bool // a write was cut short, as on a full disk
}

// Write queues a copy of a line. It never fails.
func (q *queue) Write(line []byte) (int, error) {
	drained, budget := q.push(bytes.Clone(line))
	if budget <= 0 {
		return len(line), nil
	}

	start := time.Now()
	wait(drained, budget)

	q.mu.Lock()
	defer q.mu.Unlock()

	q.budget -= time.Since(start)
	if q.drained == drained {
		q.stalled = true
	}

	return len(line), nil
}

// push adds a line, and returns how long the caller may wait for it to be written.
func (q *queue) push(line []byte) (drained <-chan struct{}, budget time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()

	// Keep the newest lines, because they explain an exit.
	for len(q.lines) > 0 && q.size+len(line) > maxQueued {
		q.size -= len(q.lines[0])
		q.lines[0] = nil
		q.lines = q.lines[1:]
		q.evicted++
		q.dropped.Add(1)
	}

	q.lines = append(q.lines, line)
	q.size += len(line)

	if q.drained == nil {
		q.drained = make(chan struct{})
		go q.drain()
	}

	if q.stalled {
		return q.drained, 0
	}

	if time.Since(q.budgetSince) >= time.Second {
		q.budget, q.budgetSince = waitBudget, time.Now()
	}

	return q.drained, q.budget
}

func (q *queue) drain() {
	for batch := q.take(); len(batch) > 0; batch = q.take() {
		// One write per line keeps lines intact in a pipe that other processes share.
		for _, line := range batch {
			if !q.reportDropped() || !q.writeLine(line) {
				q.unreported++
				q.dropped.Add(1)
			}
		}
	}
}

// take removes and returns all lines. If there are none, the goroutine must exit.
func (q *queue) take() [][]byte {
	q.mu.Lock()
	defer q.mu.Unlock()

	batch := q.lines
	q.unreported += q.evicted
	q.lines, q.size, q.evicted = nil, 0, 0

	if len(batch) == 0 {
		close(q.drained)
		q.drained, q.stalled = nil, false
	}

	return batch
}

// reportDropped marks a gap in the log with a warning. It returns false if the write fails.
func (q *queue) reportDropped() bool {
	if q.unreported == 0 {
		return true
	}

	const message = "dropped log lines because the log output was unavailable or too slow"

	now := time.Now().Format("2006-01-02T15:04:05.000Z07:00")
	warning := fmt.Appendf(nil, "%stime=%s level=WARN msg=%q count=%d\n", q.warningPrefix, now, message, q.unreported)
	if !q.writeLine(warning) {
		return false
	}

	q.unreported = 0

	return true
}

func (q *queue) writeLine(line []byte) bool {
	if q.midLine {
		line = append([]byte{'\n'}, line...)
	}

	n, err := q.out.Write(line)
	if n > 0 {
		q.midLine = err != nil
	}

	return err == nil
}

// flush waits until the queue is empty, for at most timeout.
func (q *queue) flush(timeout time.Duration) {
	q.mu.Lock()
	drained := q.drained
	q.mu.Unlock()

	if drained != nil {
		wait(drained, timeout)
	}
}

func wait(event <-chan struct{}, timeout time.Duration) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()

	select {
	case <-event:
	case <-timer.C:
	}
}
