package audit

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"syscall"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/client"
)

// ErrUnavailable indicates that a record can't be stored right now. The audited action must not proceed.
var ErrUnavailable = errors.New("the audit log is not accepting records")

// SyncDelay is the maximum time between writing a record and syncing it to disk.
const SyncDelay = 100 * time.Millisecond

const (
	// queueSize bounds the records that are not on the disk yet.
	queueSize = 4096
	retryTime = time.Second
	// A caller's denials beyond this rate are counted but not recorded. Otherwise, a caller
	// without any permissions could fill the disk or push out old records.
	denialsBurst     = 50
	denialsPerSecond = 5
	maxCallers       = 1024
)

// Config sets the log's location and retention.
type Config struct {
	// Dir is the log's dedicated directory, created with mode 0700.
	Dir string
	// Server is the server name included in each record.
	Server string
	// Key signs the records, until Log.Rekey replaces it.
	Key ca.Secret
	// FileBytes is the size at which the log is rotated. Files is the number of rotated files to keep.
	FileBytes int64
	Files     int
}

// Log is the audit log of one server. It is safe for concurrent use.
type Log struct {
	config Config
	log    *slog.Logger

	places  chan struct{} // one slot for each record not yet on disk
	entries chan client.AuditRecord
	rekeyed chan struct{} // wakes the writer for a new key
	files   sync.RWMutex  // write-locked while files are renamed

	mu         sync.Mutex
	broken     error
	closed     bool
	head       head
	nextKey    *keyChange // nil once the writer uses it
	suppressed uint64     // since the last record that reported the count
	stats      Stats
	callers    map[string]*allowance
	changed    changes.Signal

	queued, written uint64         // request records since New
	attempted       changes.Signal // announces each write, even if it failed
}

// allowance is a token bucket.
type allowance struct {
	left float64
	at   time.Time
}

// Stats contains a Log's statistics since it was created.
type Stats struct {
	// Seq is the newest record's sequence number.
	Seq uint64
	// Waiting is how many records are not on the disk yet.
	Waiting int
	// Suppressed counts records that Note dropped, such as rate-limited denials, and certificates signed while the log was full or unwritable.
	Suppressed uint64
	// Broken is why records can't be written, or nil.
	Broken error
}

// New returns a Log. It accepts records immediately, and writes them while Run is running.
func New(config Config, log *slog.Logger) *Log {
	return &Log{
		config: config, log: log, places: make(chan struct{}, queueSize), entries: make(chan client.AuditRecord, queueSize),
		callers: map[string]*allowance{}, rekeyed: make(chan struct{}, 1),
	}
}

// Stats returns the current statistics.
func (l *Log) Stats() Stats {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := l.stats
	s.Seq, s.Waiting, s.Broken = l.head.seq, len(l.places), l.broken
	return s
}

// Reserve reserves a queue slot for the record of an upcoming action. The returned function must be called exactly once afterward, with the
// record. Reserve does not block. The error wraps ErrUnavailable.
func (l *Log) Reserve() (func(client.AuditRecord), error) {
	l.mu.Lock()
	broken, closed := l.broken, l.closed
	l.mu.Unlock()
	switch {
	case closed:
		return nil, fmt.Errorf("%w: the server is shutting down", ErrUnavailable)
	case broken != nil:
		return nil, fmt.Errorf("%w: %w", ErrUnavailable, broken)
	}
	select {
	case l.places <- struct{}{}:
		return l.enqueue, nil
	default:
		return nil, fmt.Errorf("%w: %d records are waiting to be written to disk", ErrUnavailable, queueSize)
	}
}

func (l *Log) enqueue(r client.AuditRecord) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.queued++
	l.entries <- r // never blocks, because each entry holds a slot
}

// Note records a denial or a read. If the queue is full or the caller exceeds its rate limit, the record is only counted. Note does not block.
func (l *Log) Note(r client.AuditRecord) {
	if l.mayNote(r.Who, time.Now()) {
		if keep, err := l.Reserve(); err == nil {
			keep(r)
			return
		}
	}
	l.mu.Lock()
	l.suppressed++
	l.stats.Suppressed++
	l.mu.Unlock()
}

func (l *Log) mayNote(who string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	a := l.callers[who]
	if a == nil {
		if len(l.callers) >= maxCallers {
			clear(l.callers)
		}
		a = &allowance{left: denialsBurst, at: now}
		l.callers[who] = a
	}
	a.left = min(denialsBurst, a.left+now.Sub(a.at).Seconds()*denialsPerSecond)
	a.at = now
	if a.left < 1 {
		return false
	}
	a.left--
	return true
}

// Run writes records until ctx is done, flushes the remainder, and returns nil. An error means that the directory is unusable or the disk has
// failed. The process must then exit, because only a restart can determine what is on disk.
func (l *Log) Run(ctx context.Context) error {
	w, err := l.openWithRoom(ctx)
	if err != nil {
		return fmt.Errorf("open the audit log: %w", err)
	}
	if w == nil {
		return nil // ctx has ended
	}
	defer func() { _ = w.file.Close() }() // already synced
	if err := l.write(ctx, w); err != nil {
		return fmt.Errorf("write the audit log: %w", err)
	}
	return nil
}

// openWithRoom opens the files, waiting for space if the disk is full. In the meantime, a newly started server serves reads and agents, just
// as a running one would.
func (l *Log) openWithRoom(ctx context.Context) (*writer, error) {
	for {
		w, err := l.open()
		if err != nil && !noRoom(err) {
			return nil, err
		}
		l.setBroken(ctx, err)
		if err == nil {
			return w, nil
		}
		select {
		case <-ctx.Done():
			l.mu.Lock()
			l.closed = true
			l.mu.Unlock()
			return nil, nil
		case <-time.After(retryTime):
		}
	}
}

func noRoom(err error) bool {
	if _, fatal := errors.AsType[*fatalError](err); fatal {
		return false
	}
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, syscall.EFBIG)
}

// setBroken records whether the log is writable, and logs when that changes.
func (l *Log) setBroken(ctx context.Context, err error) {
	l.mu.Lock()
	was := l.broken
	l.broken = err
	l.attempted.Announce()
	l.mu.Unlock()
	switch {
	case err != nil && was == nil:
		l.log.ErrorContext(ctx, "cannot write to the audit log; rejecting changes until it is writable again", slog.Any("error", err))
	case err == nil && was != nil:
		l.log.WarnContext(ctx, "the audit log is writable again")
	}
}

// write is Run's loop. While the disk is full, records stay queued.
func (l *Log) write(ctx context.Context, w *writer) error {
	var batch []client.AuditRecord
	var sync <-chan time.Time
	second := time.NewTicker(retryTime)
	defer second.Stop()
	for ending := false; !ending; {
		select {
		case r := <-l.entries:
			batch = append(batch, r)
		case <-sync:
			sync = nil
			if err := l.sync(w); err != nil {
				return err
			}
			continue
		case <-l.rekeyed:
		case <-second.C:
			batch = l.appendSuppressed(batch)
		case <-ctx.Done():
			l.mu.Lock()
			l.closed = true
			l.mu.Unlock()
			ending = true
		}
		batch = l.drain(batch)
		if ending {
			batch = append(l.appendSuppressed(batch), client.AuditRecord{Event: client.AuditClosed})
		}
		if len(batch) == 0 && l.pendingKey() == nil {
			continue
		}
		if err := l.put(ctx, w, batch); err != nil {
			if fatal, ok := errors.AsType[*fatalError](err); ok {
				return fatal.error
			}
			if ending {
				l.log.ErrorContext(ctx, "failed to flush the audit log during shutdown", slog.Int("lost", len(batch)))
			}
			continue // they stay in the batch
		}
		batch = batch[:0]
		if sync == nil {
			sync = time.After(SyncDelay)
		}
	}
	return l.sync(w)
}

// drain appends any other queued records to batch.
func (l *Log) drain(batch []client.AuditRecord) []client.AuditRecord {
	for {
		select {
		case r := <-l.entries:
			batch = append(batch, r)
		default:
			return batch
		}
	}
}

func (l *Log) appendSuppressed(batch []client.AuditRecord) []client.AuditRecord {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.suppressed == 0 || l.broken != nil {
		return batch
	}
	n := l.suppressed
	l.suppressed = 0
	return append(batch, client.AuditRecord{Event: client.AuditSuppressed, Count: n, Detail: "dropped records: denials that exceeded the rate limit, or certificates issued while the log was unavailable"})
}

// put writes a batch, and logs when writes start failing or recover.
func (l *Log) put(ctx context.Context, w *writer, batch []client.AuditRecord) error {
	err := w.append(batch)
	if err == nil {
		l.mu.Lock()
		l.head = w.head
		for i := range batch {
			if batch[i].Event == "" { // not one of the log's own events
				l.written++
			}
		}
		l.changed.Announce()
		l.mu.Unlock()
	}
	l.setBroken(ctx, err)
	return err
}

// sync makes the written records durable and releases their slots.
func (l *Log) sync(w *writer) error {
	if err := w.sync(); err != nil {
		return err
	}
	for ; w.held > 0; w.held-- {
		<-l.places
	}
	return nil
}

// Changed returns a channel that is closed when the next records are written.
func (l *Log) Changed() <-chan struct{} { return l.changed.Next() }
