package audit

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
)

const (
	blockSize    = 64 << 10
	defaultLimit = 100
	// maxQueueWait keeps the log readable while the disk hangs. It is shorter than the timeout of a read from another server.
	maxQueueWait = 4 * time.Second
)

// backward yields a file's complete lines in reverse order, each with its starting offset. A line is valid only until the next iteration. An
// error stops the iteration and is stored in err.
func backward(file *os.File, err *error) iter.Seq2[[]byte, int64] {
	return func(yield func([]byte, int64) bool) {
		info, bad := file.Stat()
		if bad != nil {
			*err = bad
			return
		}
		at := info.Size()
		var rest []byte // the bytes from at onward of a line that starts before at
		finished := false
		for at > 0 {
			n := min(at, blockSize)
			block := make([]byte, n, int(n)+len(rest))
			if _, bad := file.ReadAt(block, at-n); bad != nil && !errors.Is(bad, io.EOF) {
				*err = bad
				return
			}
			at -= n
			rest = append(block, rest...)
			for {
				cut := bytes.LastIndexByte(rest, '\n')
				if cut < 0 {
					break
				}
				if finished && !yield(rest[cut+1:], at+int64(cut)+1) {
					return
				}
				rest, finished = rest[:cut], true
			}
			if len(rest) > maxLine {
				*err = fmt.Errorf("%s: a line is longer than %d bytes", file.Name(), maxLine)
				return
			}
		}
		if finished {
			yield(rest, 0)
		}
	}
}

// awaitQueued waits until the records that were queued before the call are written, including the record of a new key.
// It gives up if the log is unwritable or closed, when ctx is done, or after maxQueueWait.
func (l *Log) awaitQueued(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, maxQueueWait)
	defer cancel()

	l.mu.Lock()
	defer l.mu.Unlock()

	target := l.queued
	for (l.written < target || l.nextKey != nil) && l.broken == nil && !l.closed && ctx.Err() == nil {
		attempted := l.attempted.Next()

		l.mu.Unlock()
		select {
		case <-attempted:
		case <-ctx.Done():
		}
		l.mu.Lock()
	}
}

// Read returns the records that match q, oldest first. It scans files backward, so recent records are fast to find and rare ones are slow.
// It first waits a few seconds at most for queued records, so that a client sees the requests that it has completed.
func (l *Log) Read(ctx context.Context, q client.AuditQuery) ([]client.AuditRecord, error) {
	l.awaitQueued(ctx)

	files, err := l.openAll()
	if err != nil {
		return nil, fmt.Errorf("read the audit log: %w", err)
	}
	defer func() {
		for _, f := range files {
			_ = f.Close() // only read
		}
	}()
	limit := q.Limit
	if limit <= 0 {
		limit = defaultLimit
	}
	found := []client.AuditRecord{}
	oldest := func() []client.AuditRecord { // the oldest records after q.After, in order
		found = found[max(0, len(found)-limit):]
		slices.Reverse(found)
		return found
	}
	for _, file := range files {
		for line := range backward(file, &err) {
			r, bad := parse(line)
			if bad != nil {
				return nil, fmt.Errorf("read the audit log: %s: %w; on that server, run %s", file.Name(), bad, shell.Command("meshctl audit verify %s", l.config.Dir))
			}
			if r.Seq <= q.After || !q.Since.IsZero() && r.Time.Before(q.Since) || q.After == 0 && len(found) == limit || ctx.Err() != nil {
				return oldest(), ctx.Err()
			}
			if matches(&r, q) {
				if found = append(found, r); len(found) >= 2*limit {
					found = append(found[:0], found[len(found)-limit:]...)
				}
			}
		}
		if err != nil {
			return nil, fmt.Errorf("read the audit log: %w", err)
		}
	}
	return oldest(), nil
}

func matches(r *client.AuditRecord, q client.AuditQuery) bool {
	ofKind := q.Kind == "" || r.Resource == q.Kind || slices.ContainsFunc(r.Changes, func(c client.AuditChange) bool { return string(c.Kind) == q.Kind })
	return ofKind && (q.Who == "" || q.Who == r.Who || q.Who == r.Title || q.Who == r.Actor || q.Who == r.Claimed.Actor) &&
		(q.Outcome == "" || q.Outcome == r.Outcome) && (q.RequestID == "" || q.RequestID == r.RequestID)
}

// openAll opens the files, the newest first.
func (l *Log) openAll() (out []*os.File, err error) {
	l.files.RLock()
	defer l.files.RUnlock()
	names, err := list(l.config.Dir)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Backward(names) {
		file, err := os.Open(filepath.Join(l.config.Dir, name)) //nolint:gosec // the log's own file
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			for _, f := range out {
				_ = f.Close() // only read
			}
			return nil, err
		}
		out = append(out, file)
	}
	return out, nil
}
