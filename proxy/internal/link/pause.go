package link

import (
	"sync"
	"time"
)

const (
	pauseCheck = 500 * time.Millisecond
	// minPause is how late a check must be to show that the process didn't run.
	minPause = time.Second
)

// pauseDetector notices when this process is stopped or starved of CPU time during connection attempts. Their timeouts and delays
// then say nothing about the network. It is safe for concurrent use, and the zero value is ready.
type pauseDetector struct {
	mu                 sync.Mutex
	attempts           int
	timer              *time.Timer // nil if no attempt was in progress at the latest check
	lastCheck, resumed time.Time
}

// begin watches for pauses until end is called.
func (p *pauseDetector) begin() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.attempts++
	if p.timer == nil {
		p.lastCheck, p.timer = time.Now(), time.AfterFunc(pauseCheck, p.check)
	}
}

func (p *pauseDetector) end() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.attempts--
}

func (p *pauseDetector) check() {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.overdueLocked() {
		p.resumed = time.Now()
	}

	p.lastCheck = time.Now()

	if p.attempts == 0 {
		p.timer = nil
		return
	}

	p.timer.Reset(pauseCheck)
}

func (p *pauseDetector) overdueLocked() bool {
	return p.timer != nil && time.Since(p.lastCheck) > pauseCheck+minPause
}

// pausedSince reports whether the process has been paused since the start of an attempt that is being watched.
func (p *pauseDetector) pausedSince(start time.Time) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	return p.resumed.After(start) || p.overdueLocked()
}
