package splice

import (
	"errors"
	"os"
	"sync"
	"time"
)

// errInterrupted means that Move has interrupted a read. Nothing was consumed.
var errInterrupted = errors.New("the read was interrupted to move the session")

// mover is the state for moving a session's pumps to fresh goroutines. Dialing and admission enlarge the first goroutine's stack,
// and the runtime doesn't shrink it enough.
type mover struct {
	mu       sync.Mutex
	tasks    *sync.WaitGroup
	pinned   bool     // the session is ending, so its read deadlines are no longer Move's to set or clear
	moved    bool     // a pump has left its first goroutine
	running  int      // the goroutines that moves have started, and that haven't finished
	deferred []func() // see After
}

// Move asks both pumps to continue on new goroutines, which it adds to tasks, and makes Run return. It doesn't block. It does
// nothing if the session has filters, or if either direction has ended. Until then, nothing else may set a read deadline on its sides.
func (s *Session) Move(tasks *sync.WaitGroup) {
	s.mover.mu.Lock()
	defer s.mover.mu.Unlock()

	if s.mover.pinned || s.Up.filtered || s.Down.filtered {
		return
	}

	s.mover.tasks = tasks
	for _, p := range [...]*Pump{&s.Up, &s.Down} {
		p.interrupted = true
		_ = p.src.SetReadDeadline(time.Unix(1, 0)) // if this fails, so does the read
	}
}

// Moved reports whether the session has left its first goroutines. The result is final once Run has returned.
func (s *Session) Moved() bool {
	s.mover.mu.Lock()
	defer s.mover.mu.Unlock()

	return s.mover.moved
}

// After calls f once both pumps have ended, and after the functions of earlier calls have returned. That is immediately unless
// the session has moved. Only the caller of Run may call it, after Run has returned.
func (s *Session) After(f func()) {
	m := &s.mover

	m.mu.Lock()
	running := m.running > 0
	if running {
		m.deferred = append(m.deferred, f)
	}
	m.mu.Unlock()

	if !running {
		f()
	}
}

// pin withdraws Move's deadlines, and prevents further moves. Call it before anything that can lead to another deadline.
func (s *Session) pin() {
	s.mover.mu.Lock()
	defer s.mover.mu.Unlock()

	if s.mover.pinned {
		return
	}

	s.mover.pinned = true
	for _, p := range [...]*Pump{&s.Up, &s.Down} {
		if p.interrupted {
			_ = p.src.SetReadDeadline(time.Time{}) // if this fails, so does the read
		}
	}
}

// takeInterrupt reports whether Move may have caused err, in which case the read must be repeated. If another deadline has also
// expired, it stays in place, and the next read reports it.
func (p *Pump) takeInterrupt(err error) bool {
	if !errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, errWriteFailed) {
		return false
	}

	m := &p.session.mover
	m.mu.Lock()
	defer m.mu.Unlock()

	if !p.interrupted {
		return false
	}

	p.interrupted = false
	if !m.pinned {
		_ = p.src.SetReadDeadline(time.Time{}) // if this fails, so does the read
	}

	return true
}

// restart continues an interrupted pump on a new goroutine.
func (p *Pump) restart() {
	m := &p.session.mover
	m.mu.Lock()
	defer m.mu.Unlock()

	m.moved = true
	m.running++
	m.tasks.Go(func() {
		p.Run()

		for f := m.nextDeferred(); f != nil; f = m.nextDeferred() {
			f()
		}
	})
}

// nextDeferred returns the next function for the last goroutine to call. Otherwise, it counts the calling goroutine as finished, and
// returns nil.
func (m *mover) nextDeferred() func() {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.running > 1 || len(m.deferred) == 0 {
		m.running--
		return nil
	}

	f := m.deferred[0]
	m.deferred = m.deferred[1:]

	return f
}
