// Package logs writes a process's log as text lines, with level prefixes when the output goes to the
// systemd journal. A daemon keeps running whatever happens to the reader of its log. See DESIGN.md.
package logs

import (
	"context"
	"fmt"
	"io"
	"log" //nolint:depguard // only to redirect what libraries log
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/meshd/meshd/internal/terminal"
)

// FlushTimeout is the total time that an exiting process may wait for the readers of its logs.
const FlushTimeout = time.Second

// Output is the destination of a process's log. Until Start is called, it writes directly, like any command in a pipeline.
type Output struct {
	program  string
	journal  bool
	writer   io.Writer // the file, or the queue after Start
	queue    *queue
	retryNow chan struct{} // cuts short the delay before reconnecting to journald
}

// NewOutput returns an Output for file, usually os.Stderr. If file is connected to the journal, each record starts with an
// sd-daemon(3) priority prefix, which the journal strips.
func NewOutput(file *os.File, env func(string) string, program string) *Output {
	o := &Output{program: program, writer: file, queue: &queue{out: file}, retryNow: make(chan struct{}, 1)}

	// The variable alone isn't enough, because the stream may have been redirected.
	if stream := env(streamVariable); stream != "" && stream == streamID(file) {
		o.journal = true
		o.queue.out = journalWriter{file: file, program: program, retryNow: o.retryNow}
		o.queue.warningPrefix = priority(slog.LevelWarn)
	}

	return o
}

// Start makes the process independent of the log's reader: lines are queued, including those of the standard library's
// logger, and a broken standard output or standard error is no longer fatal. The first call must precede any concurrent use
// of o, and later calls do nothing. Call Flush before exiting.
func (o *Output) Start() {
	if o.writer == o.queue {
		return
	}

	// Child processes would inherit the effect of signal.Ignore.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)

	o.writer = o.queue
	log.SetOutput(o)
}

// Write logs a complete, formatted line.
func (o *Output) Write(line []byte) (int, error) {
	o.wake()
	return o.writer.Write(line)
}

// Flush waits for the queued lines to be written, for at most timeout.
func (o *Output) Flush(timeout time.Duration) {
	o.wake()
	o.queue.flush(timeout)
}

func (o *Output) wake() {
	select {
	case o.retryNow <- struct{}{}:
	default:
	}
}

// Logger returns a logger that writes to o.
func (o *Output) Logger(level slog.Leveler) *slog.Logger {
	options := &slog.HandlerOptions{Level: level}
	if !o.journal {
		return slog.New(slog.NewTextHandler(terminal.NewWriter(o), options))
	}
	out := &marked{out: terminal.NewWriter(o)}
	return slog.New(handler{Handler: slog.NewTextHandler(out, options), out: out})
}

// Failure writes the error that a process exits with, at the same priority as a logged error.
func (o *Output) Failure(err error) {
	mark := ""
	if o.journal {
		o.Start() // systemd needs the exit code, even if the daemon failed before it started
		mark = priority(slog.LevelError)
	}
	lines := strings.ReplaceAll(strings.TrimRight(terminal.Text(err.Error()), "\n"), "\n", "\n"+mark)
	_, _ = fmt.Fprintf(o, "%s%s: %s\n", mark, o.program, lines) // there is nowhere else to report it
}

// DroppedCounter returns a metric with the given name that counts dropped lines.
func (o *Output) DroppedCounter(name string) prometheus.Collector {
	options := prometheus.CounterOpts{Name: name, Help: "Log lines dropped because the log output was unavailable or too slow."}

	return prometheus.NewCounterFunc(options, func() float64 { return float64(o.queue.dropped.Load()) })
}

// priority returns the prefix for a level: its syslog(3) priority in angle brackets.
func priority(level slog.Level) string {
	switch {
	case level >= slog.LevelError:
		return "<3>"
	case level >= slog.LevelWarn:
		return "<4>"
	case level >= slog.LevelInfo:
		return "<6>"
	default:
		return "<7>"
	}
}

// marked is a writer that prefixes each line with the priority of the current record.
type marked struct {
	mu    sync.Mutex // held from setting level until the line is written
	level slog.Level
	out   io.Writer
	line  []byte
}

// Write is called once per record, with the complete line.
func (m *marked) Write(line []byte) (int, error) {
	m.line = append(append(m.line[:0], priority(m.level)...), line...)
	if _, err := m.out.Write(m.line); err != nil {
		return 0, err
	}
	return len(line), nil
}

// handler passes each record's level to the marked writer.
type handler struct {
	slog.Handler

	out *marked
}

// Handle implements slog.Handler.
func (h handler) Handle(ctx context.Context, r slog.Record) error {
	h.out.mu.Lock()
	defer h.out.mu.Unlock()
	h.out.level = r.Level
	return h.Handler.Handle(ctx, r)
}

// WithAttrs implements slog.Handler.
func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return handler{Handler: h.Handler.WithAttrs(attrs), out: h.out}
}

// WithGroup implements slog.Handler.
func (h handler) WithGroup(name string) slog.Handler {
	return handler{Handler: h.Handler.WithGroup(name), out: h.out}
}
