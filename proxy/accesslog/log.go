// Package accesslog writes one line of JSON for each completed HTTP request and TCP connection. Logging never blocks traffic.
package accesslog

import (
	"errors"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/meshd/meshd/proxy"
)

const (
	// maxWaiting is the size of the write buffer in bytes. A line that doesn't fit is dropped and counted.
	maxWaiting = 1 << 20
	// gatherTime is how long lines are gathered before they are written.
	gatherTime = 50 * time.Millisecond
	// checkInterval is how often the log checks whether the path still leads to the open file, and how often it tries to open a file
	// that it can't open.
	checkInterval = time.Second
	// stopTimeout is how long the function that Start returns waits for the last lines. It is half of the second that an
	// exiting process may wait for its logs.
	stopTimeout = 500 * time.Millisecond
	// idleTime is how long a file stays open without a line. Otherwise, a quiet process would keep a rotated file's disk space in use.
	idleTime = time.Minute
	// reportInterval is how often a lasting failure is logged. Logging also reconnects standard output to a restarted journald.
	reportInterval = time.Minute
)

// Log is an access log. It is disabled until SetTarget enables it, and writes only while it is started. Its methods are safe for
// concurrent use and don't block.
type Log struct {
	on        atomic.Bool
	log       *slog.Logger
	lines     prometheus.Counter
	full      prometheus.Counter // lines dropped because the buffer was full
	unwritten prometheus.Counter // lines lost because the file could not be written
	wake      chan struct{}      // capacity 1; signals that the writer has work

	mu     sync.Mutex
	target string // a path, or proxy.AccessLogStdout
	buf    []byte
	count  int // lines in buf
	reopen bool
}

// New returns a Log that is off. It registers its metrics, and reports problems to log.
func New(log *slog.Logger, r prometheus.Registerer) *Log {
	metrics := promauto.With(r)
	dropped := metrics.NewCounterVec(prometheus.CounterOpts{
		Name: "mesh_access_log_dropped_total", Help: "Access log lines dropped, by reason.",
	}, []string{"reason"})
	return &Log{
		log: log, wake: make(chan struct{}, 1),
		lines: metrics.NewCounter(prometheus.CounterOpts{Name: "mesh_access_log_lines_total", Help: "Access log lines written."}),
		full:  dropped.WithLabelValues("full"), unwritten: dropped.WithLabelValues("write"),
	}
}

// Enabled reports whether the log is on. It costs one atomic load, so check it before building an Entry.
func (l *Log) Enabled() bool { return l.on.Load() }

// SetTarget sends the lines that follow to a file or to proxy.AccessLogStdout. An empty target turns the log off. The file is opened
// later, so a target that can't be opened holds up nothing.
func (l *Log) SetTarget(target string) {
	l.mu.Lock()
	changed := l.target != target
	l.target = target
	l.on.Store(target != "")
	l.mu.Unlock()
	if changed {
		l.notify()
	}
}

// Reopen opens the file again before the next line. Call it after you have moved the file away; without the call it takes up to a
// second longer.
func (l *Log) Reopen() {
	l.mu.Lock()
	l.reopen = true
	l.mu.Unlock()
	l.notify()
}

func (l *Log) notify() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// Add logs an entry. It doesn't retain e.
func (l *Log) Add(e *Entry) {
	var scratch [1 << 10]byte
	line := e.append(scratch[:0], time.Now())
	l.mu.Lock()
	if len(l.buf)+len(line) > maxWaiting {
		l.mu.Unlock()
		l.full.Inc()
		return
	}
	first := l.count == 0
	l.buf = append(l.buf, line...)
	l.count++
	l.mu.Unlock()
	if first {
		l.notify()
	}
}

// Start starts the writer goroutine. The returned function flushes the remaining lines and stops it. Call each only once.
func (l *Log) Start() (stop func()) {
	ending, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		w := writer{Log: l}
		defer w.close()
		for running := true; running; w.flush() {
			select {
			case <-l.wake:
				select {
				case <-time.After(gatherTime):
				case <-ending:
				}
			case <-w.idle():
				w.closeFile()
			case <-ending:
				running = false
			}
		}
	}()
	return func() {
		close(ending)
		select {
		case <-ended:
		case <-time.After(stopTimeout): // standard output is a pipe that isn't read
		}
	}
}

// writer is the state of the goroutine that writes.
type writer struct {
	*Log
	spare    []byte
	file     *os.File
	path     string    // of file
	checked  time.Time // when the path was last compared with file
	refused  time.Time // time of the last failure to open the file
	reported time.Time // when a failure was last logged
	failing  bool
	regular  bool // file is a regular file other than standard output
}

// idle returns a channel that receives after idleTime, or nil unless a regular file is open. Closing a FIFO would stop its reader.
func (w *writer) idle() <-chan time.Time {
	if w.file == nil || !w.regular {
		return nil
	}

	return time.After(idleTime)
}

// flush writes the buffered lines.
func (w *writer) flush() {
	w.mu.Lock()
	lines, count, target, reopen := w.buf, w.count, w.target, w.reopen
	w.buf, w.count, w.reopen = w.spare[:0], 0, false
	w.spare = lines
	if target == "" {
		w.buf, w.spare = nil, nil
	}
	w.mu.Unlock()
	if target == "" { // lines from before the log was turned off still go to their file
		defer w.close()
		target = w.path
	}
	if reopen || target != w.path {
		w.close()
		w.refused = time.Time{}
	}
	if count == 0 {
		return
	}
	now := time.Now()
	err := w.open(target, now)
	if err == nil {
		if w.file != os.Stdout {
			_ = w.file.SetWriteDeadline(now.Add(checkInterval)) // for a FIFO that isn't read; plain files have no deadline
		}
		_, err = w.file.Write(lines)
	}
	if err == nil {
		w.lines.Add(float64(count))
		w.failing = false
		return
	}
	w.unwritten.Add(float64(count))
	if !w.failing || now.Sub(w.reported) >= reportInterval {
		w.reported = now
		w.log.Error("cannot write the access log; dropping lines until it is writable again", slog.String("target", target), slog.Any("error", err))
	}
	w.failing = true
	w.close()
}

// errRefused is returned if an attempt to open the file failed less than checkInterval ago.
var errRefused = errors.New("a recent attempt to open it failed")

// open ensures that w.file is the target, reopening the path if the file was moved or removed.
func (w *writer) open(target string, now time.Time) error {
	if w.file != nil && w.file != os.Stdout && now.Sub(w.checked) >= checkInterval {
		w.checked = now
		have, err := w.file.Stat()
		there, err2 := os.Stat(target)
		if err != nil || err2 != nil || !os.SameFile(have, there) {
			w.close()
		}
	}
	switch {
	case w.file != nil:
		return nil
	case target == proxy.AccessLogStdout:
		w.file, w.path, w.regular = os.Stdout, target, false
		return nil
	case now.Sub(w.refused) < checkInterval:
		return errRefused
	}
	// Without O_NONBLOCK, opening a FIFO would block until it has a reader.
	f, err := os.OpenFile(target, os.O_WRONLY|os.O_APPEND|os.O_CREATE|syscall.O_NONBLOCK, 0o640) //nolint:gosec // the operator chose the path
	if err != nil {
		w.refused = now
		return err
	}
	w.file, w.path, w.checked = f, target, now

	info, err := f.Stat()
	w.regular = err == nil && info.Mode().IsRegular()

	return nil
}

func (w *writer) close() {
	w.closeFile()
	w.path = ""
}

func (w *writer) closeFile() {
	if w.file != nil && w.file != os.Stdout {
		if err := w.file.Close(); err != nil && !w.failing {
			w.log.Warn("cannot close the access log cleanly", slog.Any("error", err))
		}
	}
	w.file = nil
}
