package raftdisk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/types"

	"github.com/meshd/meshd/server/store"
)

// The format of raft-wal's files, version 0: a header, then frames that begin at multiples
// of eight. A frame begins with its type, three zeros, and four bytes that hold its length
// or, in a commit, the CRC-32C of everything since the previous commit.
const (
	segmentHeader = 32
	frameHeader   = 8

	frameEntry  = 1
	frameIndex  = 2
	frameCommit = 3
)

// checkTail reads the active segment before raft-wal does. raft-wal stops at the first invalid frame and treats the rest as a torn write. That
// is right for the last batch, which was not acknowledged, but in the middle it would silently drop acknowledged writes. If another batch
// starts after the damage, the damaged batch was once complete, and checkTail returns store.ErrCorrupt.
//
// It then rewrites and syncs the last batches, because after a failed sync the kernel considers its cached pages written, and they would count
// as durable from now on. It returns the offset at which the last batch ends.
//
// A segment that is missing or has no entries is either new or has lost them; meta records which. A segment that is too short was truncated.
// If nothing was written beyond that point, its size is restored; otherwise the error is store.ErrCorrupt.
func checkTail(dir string, state types.PersistentState, meta *metaFile) (_ uint64, err error) {
	if len(state.Segments) == 0 {
		return 0, nil
	}
	last := state.Segments[len(state.Segments)-1]
	if !last.SealTime.IsZero() {
		return 0, nil
	}
	name := fmt.Sprintf("%020d-%016x.wal", last.BaseIndex, last.ID)
	path := filepath.Join(dir, name)
	_, written := meta.newest()
	f, err := os.OpenFile(path, os.O_RDWR, 0) //nolint:gosec // a file of the log
	if errors.Is(err, fs.ErrNotExist) {
		if written {
			return 0, fmt.Errorf("%w: %s is missing", store.ErrCorrupt, path)
		}
		return 0, nil // crashed after the segment was listed but before it was created
	}
	if err != nil {
		return 0, fmt.Errorf("read the last log segment: %w", err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	data, err := os.ReadFile(path) //nolint:gosec // a file of the log
	if err != nil {
		return 0, fmt.Errorf("read the last log segment: %w", err)
	}
	end, doubtful := readBatches(data)
	if at := batchAfter(data, end); at > 0 {
		return 0, fmt.Errorf("%w: the batch of entries at byte %d of %s is damaged, and another batch follows at byte %d",
			store.ErrCorrupt, end, path, at)
	}
	if end == 0 && written {
		return 0, fmt.Errorf("%w: %s has lost its entries", store.ErrCorrupt, path)
	}
	if size := int(last.SizeLimit); len(data) < size {
		if end > 0 && (len(data) < end+frameHeader || !empty(data[end:])) {
			return 0, fmt.Errorf("%w: %s is truncated at byte %d of %d, and the most recent writes may be lost (to continue with the remaining data, run 'truncate -s %d %s')",
				store.ErrCorrupt, path, len(data), size, size, path)
		}
		if err := f.Truncate(int64(size)); err != nil {
			return 0, fmt.Errorf("restore the size of the last log segment: %w", err)
		}
	}
	if end > 0 && !written {
		if err := meta.noteWritten(last.ID); err != nil {
			return 0, err
		}
	}
	if _, err := f.WriteAt(data[doubtful:end], int64(doubtful)); err != nil {
		return 0, fmt.Errorf("rewrite the end of the log: %w", err)
	}
	if err := f.Sync(); err != nil {
		return 0, fmt.Errorf("sync the end of the log: %w", err)
	}
	return uint64(end), nil //nolint:gosec // a length
}

// empty reports whether nothing was ever written to data.
func empty(data []byte) bool {
	return !slices.ContainsFunc(data, func(b byte) bool { return b != 0 })
}

// readBatches returns the offsets at which the intact batches end, and at which the second-to-last one starts.
func readBatches(data []byte) (end, doubtful int) {
	begin, before, sealed := 0, 0, 0 // start of this batch, of the previous one, and of the checksummed range
	for at := segmentHeader; at+frameHeader <= len(data); {
		length := int(binary.LittleEndian.Uint32(data[at+4:]))
		switch data[at] {
		case frameEntry, frameIndex:
			at += frameHeader + (length+7)&^7
		case frameCommit:
			if checksum(data[sealed:at]) != binary.LittleEndian.Uint32(data[at+4:]) {
				return begin, before
			}
			at += frameHeader
			begin, before, sealed = at, begin, at
		default:
			return begin, before
		}
	}
	return begin, before
}

// batchAfter returns the first offset, at or after from, where an entry follows a commit, which marks the start of a later batch. It returns 0
// if there is none.
func batchAfter(data []byte, from int) int {
	for at := max(from, segmentHeader); at+2*frameHeader <= len(data); at += frameHeader {
		next := data[at+frameHeader:]
		if data[at] != frameCommit || data[at+1]|data[at+2]|data[at+3] != 0 || next[0] != frameEntry {
			continue
		}
		length := int(binary.LittleEndian.Uint32(next[4:]))
		if length <= len(next)-frameHeader && isEntry(next[frameHeader:frameHeader+length]) {
			return at + frameHeader
		}
	}
	return 0
}

// isEntry reports whether b is an entry of the log with the right checksum. The format is
// that of raft-wal's codec: index, term and type as varints, data and extensions with
// their lengths, a time.
func isEntry(b []byte) bool {
	var numbers [3]uint64
	for i := range numbers {
		n, size := binary.Uvarint(b)
		if size <= 0 {
			return false
		}
		numbers[i], b = n, b[size:]
	}
	var fields [2][]byte
	for i := range fields {
		n, size := binary.Uvarint(b)
		if size <= 0 || n > uint64(len(b)-size) { //nolint:gosec // size is at most the length of b
			return false
		}
		fields[i], b = b[size:size+int(n)], b[size+int(n):] //nolint:gosec // at most the length of b
	}
	entry := raft.Log{Index: numbers[0], Term: numbers[1], Type: raft.LogType(numbers[2]), Data: fields[0], Extensions: fields[1]} //nolint:gosec // a checksum follows
	return unseal(&entry) == nil
}

// finishRotation adds the next segment to meta if a crash occurred after the newest segment was sealed but before its successor was recorded.
// raft-wal doesn't handle this case: it treats the sealed segment as active, and every write fails with types.ErrSealed, even after a restart.
// wal.Open then creates the file. finishRotation reports whether it changed anything.
func finishRotation(meta types.MetaStore, filer types.SegmentFiler, known types.PersistentState, limit int) (done bool, err error) {
	n := len(known.Segments)
	if n == 0 || !known.Segments[n-1].SealTime.IsZero() {
		return false, nil
	}
	tail, err := filer.RecoverTail(known.Segments[n-1])
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil // crashed after the segment was listed but before it was created
	}
	if err != nil {
		return false, fmt.Errorf("read the last log segment: %w", err)
	}
	last := tail.LastIndex()
	sealed, index, err := tail.Sealed()
	if err := errors.Join(err, tail.Close()); err != nil || !sealed {
		return false, err
	}
	next := types.PersistentState{NextSegmentID: known.NextSegmentID + 1, Segments: slices.Clone(known.Segments)}
	finished := &next.Segments[n-1]
	finished.SealTime, finished.MaxIndex, finished.IndexStart = time.Now(), last, index
	next.Segments = append(next.Segments, types.SegmentInfo{
		ID: known.NextSegmentID, BaseIndex: last + 1, MinIndex: last + 1,
		Codec: wal.CodecBinaryV1, CreateTime: time.Now(), SizeLimit: uint32(limit), //nolint:gosec // checked by Config.Validate
	})
	if err := meta.CommitState(next); err != nil {
		return false, fmt.Errorf("record the next log segment: %w", err)
	}
	return true, nil
}
