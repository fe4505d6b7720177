// Package raftdisk provides Raft's durable storage: the log, the term and vote, and snapshots of the state.
//
// It detects corruption before using any data, rejects writes while the disk is full, and stops permanently after the first
// failed write.
package raftdisk

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/store"
)

// Errors of opening a state directory.
var (
	// ErrMode means that users other than its owner can access the state directory.
	ErrMode = errors.New("state directory is not private")
	// ErrInUse means that another process is using the state directory.
	ErrInUse = errors.New("state directory is in use")
)

// MinSegment is the smallest log segment size that fits a transaction of the maximum size.
const MinSegment = 1 << 20

// Config sets the location and size of the files. Dir and SegmentBytes are required.
type Config struct {
	// Dir is the state directory. It is created with mode 0700 if it does not exist.
	Dir string
	// SegmentBytes is the size of a log segment. It must be at least MinSegment.
	SegmentBytes int
	// Free returns the free bytes on a directory's file system. If it is nil, the file system is queried.
	Free func(dir string) (uint64, error)
	// ObserveSync, if set, is called with the duration of each log sync.
	ObserveSync func(time.Duration)
}

// Disk is an open state directory:
//
//	lock        held while a process uses the directory
//	wal/        the log, and Raft's term and vote
//	snapshots/  saved states
type Disk struct {
	// Log is for Raft's log, term and vote.
	Log *Log
	// Snapshots is for saved states.
	Snapshots Snapshots

	dir      string
	lock     *os.File
	segments *segments
}

// Open opens or creates the state directory and verifies that everything in it is readable. It reports corruption as store.ErrCorrupt. Writes
// are registered with the watchdog. fatal is called, from any goroutine, with the first error of a later write or read.
func Open(cfg Config, logger hclog.Logger, fatal func(error), writes *Watchdog) (_ *Disk, err error) {
	d := &Disk{dir: cfg.Dir}
	defer func() {
		if err != nil {
			err = errors.Join(err, d.Close())
		}
	}()
	if err := MakePrivate(cfg.Dir); err != nil {
		return nil, err
	}
	if d.lock, err = lockDir(cfg.Dir); err != nil {
		return nil, err
	}
	logDir := filepath.Join(cfg.Dir, "wal")
	if err := os.MkdirAll(logDir, 0o700); err != nil {
		return nil, fmt.Errorf("create the log directory: %w", err)
	}
	// Create the reserve first, because opening the log also writes.
	d.segments = newSegments(logDir, cfg)
	meta := &metaFile{}
	entries, err := openLog(logDir, d.segments, meta, logger.Named("wal"))
	if errors.Is(err, types.ErrCorrupt) || errors.Is(err, store.ErrCorrupt) {
		return nil, Damaged(fmt.Errorf("open the log: %w", err), cfg.Dir)
	}
	if err != nil {
		return nil, fmt.Errorf("open the log in %s: %w", logDir, err)
	}
	d.Log = &Log{WAL: entries, segments: d.segments, meta: meta, fatal: fatal, writes: writes}
	if d.Snapshots, err = openSnapshots(cfg.Dir, logger); err != nil {
		return nil, err
	}
	// Persist the directory entries of the new subdirectories and of the state directory itself.
	if err := errors.Join(system.SyncDir(cfg.Dir), system.SyncDir(filepath.Dir(cfg.Dir))); err != nil {
		return nil, fmt.Errorf("sync the state directory: %w", err)
	}
	return d, d.verify()
}

// openLog repairs what a crash has left, and opens the log.
func openLog(dir string, files *segments, meta *metaFile, logger hclog.Logger) (*wal.WAL, error) {
	known, err := meta.Load(dir)
	if err != nil {
		return nil, err
	}
	end, err := checkTail(dir, known, meta)
	if err != nil {
		return nil, err
	}
	files.end.Store(end)
	finished, err := finishRotation(meta, segment.NewFiler(dir, files), known, int(files.size)) //nolint:gosec // from an int
	if err != nil {
		return nil, err
	}
	if finished {
		files.end.Store(0)
	}
	return wal.Open(dir, wal.WithMetaStore(meta), wal.WithSegmentFiler(segment.NewFiler(dir, files)),
		wal.WithSegmentSize(int(files.size)), wal.WithLogger(logger)) //nolint:gosec // from an int
}

// Close closes all files.
func (d *Disk) Close() error {
	var errs []error
	if d.Log != nil {
		errs = append(errs, d.Log.WAL.Close())
	}
	if d.lock != nil {
		errs = append(errs, d.lock.Close())
	}
	return errors.Join(errs...)
}

// MakePrivate creates a state directory, or checks that only its owner can access it.
func MakePrivate(dir string) error {
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil { //nolint:gosec // the parent directory is shared
		return fmt.Errorf("create the parent of the state directory: %w", err)
	}
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, os.ErrExist) {
		return fmt.Errorf("create the state directory: %w", err)
	}
	info, err := os.Stat(dir)
	if err != nil {
		return fmt.Errorf("stat the state directory: %w", err)
	}
	if !info.IsDir() {
		return fmt.Errorf("%w: %s is not a directory", ErrMode, dir)
	}
	if mode := info.Mode().Perm(); mode&0o077 != 0 {
		return fmt.Errorf("%w: %s has mode %04o, which gives other users access; check who could have read it, then run chmod 700 on it", ErrMode, dir, mode)
	}
	return nil
}

func lockDir(dir string) (*os.File, error) {
	path := filepath.Join(dir, "lock")
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600) //nolint:gosec // a fixed name in the operator's directory
	if err != nil {
		return nil, fmt.Errorf("open the state directory's lock file: %w", err)
	}
	if err := system.Lock(f); err != nil {
		_ = f.Close() // nothing was written
		return nil, fmt.Errorf("%w: lock %s: %w", ErrInUse, path, err)
	}
	return f, nil
}

// verify reads the newest snapshot and the whole log once, so that no part of a corrupt state is applied. Raft itself would fall back to an
// older snapshot, or panic.
func (d *Disk) verify() error {
	snapshots, err := d.Snapshots.List()
	if err != nil {
		return fmt.Errorf("list the snapshots: %w", err)
	}
	saved := uint64(0)
	if len(snapshots) > 0 {
		saved = snapshots[0].Index
		if err := d.verifySnapshot(snapshots[0].ID); err != nil {
			return Damaged(fmt.Errorf("snapshot %s: %w", snapshots[0].ID, err), d.dir)
		}
	}
	first, err := d.Log.FirstIndex()
	if err != nil {
		return fmt.Errorf("find the first log entry: %w", err)
	}
	last, err := d.Log.LastIndex()
	if err != nil {
		return fmt.Errorf("find the last log entry: %w", err)
	}
	if first > saved+1 {
		return Damaged(fmt.Errorf("the log starts at entry %d, but the latest readable snapshot ends at %d", first, saved), d.dir)
	}
	var entry raft.Log
	for i := max(first, 1); i <= last; i++ {
		if err := d.Log.GetLog(i, &entry); err != nil {
			return Damaged(fmt.Errorf("log entry %d: %w", i, err), d.dir)
		}
		if entry.Index != i {
			return Damaged(fmt.Errorf("log entry %d has index %d", i, entry.Index), d.dir)
		}
	}
	if last == 0 && len(snapshots) == 0 {
		return d.undoBootstrap()
	}
	if last > 0 && len(snapshots) > 0 {
		return d.finishInstall(snapshots[0], first, last)
	}
	return nil
}

// finishInstall deletes a log that ends before the snapshot or contradicts it. A crash leaves such a log if it interrupts the installation of a
// leader's snapshot, and the leader's next entries could never be appended to it.
func (d *Disk) finishInstall(snapshot *raft.SnapshotMeta, first, last uint64) error {
	if last >= snapshot.Index {
		var entry raft.Log
		if err := d.Log.GetLog(max(first, snapshot.Index), &entry); err != nil {
			return err
		}
		if entry.Term == snapshot.Term || entry.Index > snapshot.Index && entry.Term > snapshot.Term {
			return nil
		}
	}
	return d.Log.DeleteRange(first, last)
}

func (d *Disk) verifySnapshot(id string) (err error) {
	_, r, err := d.Snapshots.Open(id)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.Close()) }()
	return store.NewKeyspace().Load(r)
}

// undoBootstrap rolls back a cluster bootstrap that a crash interrupted. Raft writes term 1 first, then the member list. With only the term,
// it refuses to bootstrap again, and without the list it waits forever. No other server can be at term 1 without a log: the first election is
// for term 2, and votes are persisted.
func (d *Disk) undoBootstrap() error {
	term, err := d.Log.GetUint64([]byte("CurrentTerm"))
	if err != nil {
		return fmt.Errorf("read Raft's term: %w", err)
	}
	vote, err := d.Log.GetUint64([]byte("LastVoteTerm"))
	if err != nil {
		return fmt.Errorf("read Raft's vote: %w", err)
	}
	if term != 1 || vote != 0 {
		return nil
	}
	if err := d.Log.WAL.SetUint64([]byte("CurrentTerm"), 0); err != nil {
		return fmt.Errorf("clean up an interrupted bootstrap: %w", err)
	}
	return nil
}

// Damaged wraps err in a store.ErrCorrupt that explains how to repair the state in dir. Permission errors are returned unchanged, because they
// don't indicate corruption.
func Damaged(err error, dir string) error {
	if errors.Is(err, fs.ErrPermission) {
		return err
	}
	return fmt.Errorf("%w: %w; if other servers have the state, run 'mv %s %s.damaged' and start this server "+
		"to rejoin as a new member; if it was the only server, do the same and restore a snapshot", store.ErrCorrupt, err, dir, dir)
}
