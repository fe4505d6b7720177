package consulstore

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/external"
)

// Consul keeps no history, and a prefix query returns every key. So each commit appends an entry to a journal, ordered by Consul's index. The
// journal is split into numbered segments, so that a reader can fetch only the tail. The newest two segments are open, so a writer that hasn't
// yet seen the latest one still succeeds.
const (
	journalPrefix = "journal/"
	openPrefix    = "open/"
	// begunKey makes sure that the first segment is opened once.
	begunKey = "begun"

	// segmentEntries is the size at which a reader opens the next segment.
	segmentEntries = 16
	// keptSegments bounds the journal. A reader that is further behind reads the whole state.
	keptSegments = 128
	// readSegments is the number of segments that a reader requests at first.
	readSegments = 6
	// inlineBytes limits the size of the values in an entry. Readers fetch the remaining values from their keys.
	inlineBytes = 8 << 10
	// blockFor is the length of a blocking query.
	blockFor = time.Minute
	// minIdlePause and maxIdlePause bound the time between blocking queries that return without a new commit.
	minIdlePause = 10 * time.Millisecond
	maxIdlePause = time.Second
)

func openKey(segment uint64) string       { return fmt.Sprintf("%s%016x", openPrefix, segment) }
func segmentPrefix(segment uint64) string { return fmt.Sprintf("%s%016x/", journalPrefix, segment) }
func entryKey(segment uint64) string      { return segmentPrefix(segment) + rand.Text() }

// segmentOf returns the number in an openKey or an entryKey.
func segmentOf(key string) uint64 {
	_, rest, _ := strings.Cut(key, "/")
	number, _, _ := strings.Cut(rest, "/")
	segment, _ := strconv.ParseUint(number, 16, 64) // 0 means no segment
	return segment
}

// change is one operation in an entry.
type change struct {
	Key     string `json:"key"`
	Value   []byte `json:"value,omitempty"`
	Delete  bool   `json:"delete,omitempty"`
	Omitted bool   `json:"omitted,omitempty"` // the value is only under the key
}

func encodeEntry(ops []store.Op) []byte {
	changes, room := make([]change, 0, len(ops)), inlineBytes
	for _, op := range ops {
		c := change{Key: op.Key, Delete: op.Delete, Omitted: !op.Delete && len(op.Value) > room && op.Key != external.HeadKey}
		if !c.Omitted {
			c.Value, room = op.Value, room-len(op.Value)
		}
		changes = append(changes, c)
	}
	entry, _ := json.Marshal(changes) // marshaling strings and bytes can't fail
	return entry
}

// findSegment looks up the newest segment. In a new journal, it opens the first one.
func (e *Endpoint) findSegment(ctx context.Context) error {
	_, newest, err := e.readJournal(ctx)
	if err != nil || newest > 0 {
		return err
	}
	e.segment.Store(1)
	return e.txnIgnoringConflict(ctx, api.KVTxnOp{Verb: api.KVCAS, Key: begunKey}, api.KVTxnOp{Verb: api.KVSet, Key: openKey(1)},
		api.KVTxnOp{Verb: api.KVSet, Key: deletedKey})
}

// rotate opens the segment after newest.
func (e *Endpoint) rotate(ctx context.Context, newest uint64) error {
	err := e.txnIgnoringConflict(ctx,
		api.KVTxnOp{Verb: api.KVGet, Key: openKey(newest)},
		api.KVTxnOp{Verb: api.KVCAS, Key: openKey(newest + 1)},
		api.KVTxnOp{Verb: api.KVDelete, Key: openKey(newest - 1)},
		api.KVTxnOp{Verb: api.KVDeleteTree, Key: segmentPrefix(max(newest, keptSegments) - keptSegments)},
	)
	if err == nil {
		e.segment.Store(newest + 1)
	}
	return err
}

// txnIgnoringConflict runs a transaction and ignores a conflict, which means that another server got there first.
func (e *Endpoint) txnIgnoringConflict(ctx context.Context, ops ...api.KVTxnOp) error {
	if _, err := e.txn(ctx, ops...); !errors.Is(err, store.ErrConflict) {
		return err
	}
	return nil
}

// readJournal returns the entries under prefixes in order, and the newest segment.
func (e *Endpoint) readJournal(ctx context.Context, prefixes ...string) (entries []store.Pair, newest uint64, err error) {
	pairs, err := e.Read(ctx, append(prefixes, openPrefix)...)
	if err != nil {
		return nil, 0, err
	}
	for _, p := range pairs {
		if strings.HasPrefix(p.Key, openPrefix) {
			newest = max(newest, segmentOf(p.Key))
		} else {
			entries = append(entries, p.Pair)
		}
	}
	e.segment.Store(newest)
	slices.SortFunc(entries, func(a, b store.Pair) int { return cmp.Compare(a.ModRevision, b.ModRevision) })
	return entries, newest, nil
}

// tail is the end of the journal.
type tail struct {
	entries []store.Pair // starting with the last entry that the reader has
	newest  uint64
	full    bool // whether the newest segment is full
}

// readTail reads the journal, starting with the entry for revision, which is expected in segment near.
func (e *Endpoint) readTail(ctx context.Context, revision, near uint64) (tail, error) {
	first := max(near, 1) - 1
	var window []string
	for i := range uint64(readSegments) {
		window = append(window, segmentPrefix(first+i))
	}
	for attempt, prefixes := range [][]string{window, {journalPrefix}} {
		entries, newest, err := e.readJournal(ctx, prefixes...)
		if err != nil {
			return tail{}, err
		}
		i := slices.IndexFunc(entries, func(p store.Pair) bool { return p.ModRevision == revision })
		if i < 0 {
			continue
		}
		// Later entries may be in the previous segment, which was also open, but not in an older one.
		oldest := segmentOf(entries[i].Key) - 1
		if oldest+keptSegments < newest || attempt == 0 && (oldest < first || newest >= first+readSegments) {
			continue
		}
		size := 0
		for _, p := range entries {
			if segmentOf(p.Key) == newest {
				size++
			}
		}
		return tail{entries: entries[i:], newest: newest, full: size >= segmentEntries}, nil
	}
	return tail{}, external.ErrCompacted
}

// Watch implements external.Endpoint. It blocks only on the head key. That response may be stale, so it serves only as a signal to read the
// journal.
func (e *Endpoint) Watch(ctx context.Context, after uint64, apply func([]store.Commit) error) error {
	near := max(e.segment.Load(), 1) - 1
	idle := retry.Backoff{Min: minIdlePause, Max: maxIdlePause}
	var queried time.Time
	for overtaken := 0; overtaken < maxAttempts; {
		t, err := e.readTail(ctx, after, near)
		if err != nil {
			return err
		}
		commits, err := e.commits(ctx, t.entries[1:])
		if errors.Is(err, store.ErrConflict) {
			overtaken++
			continue
		}
		if err == nil {
			err = apply(commits)
		}
		if err == nil && t.full {
			err = e.rotate(ctx, t.newest)
		}
		if err != nil {
			return err
		}
		last := t.entries[len(t.entries)-1]
		after, near, overtaken = last.ModRevision, segmentOf(last.Key), 0
		if len(commits) > 0 {
			idle.Reset()
		} else { // a query may not block, for example behind a caching proxy
			retry.Sleep(ctx, time.Until(queried.Add(idle.Next())))
		}
		queried = time.Now()
		wait := &api.QueryOptions{WaitIndex: after, WaitTime: blockFor}
		head, _, err := e.client.KV().Get(e.config.Prefix+external.HeadKey, wait.WithContext(ctx))
		if err != nil {
			return plain(err)
		}
		if head == nil {
			break
		}
	}
	return external.ErrCompacted
}

// commits decodes entries and fetches the values that they omit. It returns store.ErrConflict if such a value has since changed, which means
// that the journal has newer entries.
func (e *Endpoint) commits(ctx context.Context, entries []store.Pair) ([]store.Commit, error) {
	type place struct{ commit, op int }
	omitted := map[string]place{}
	commits := make([]store.Commit, len(entries))
	for i, entry := range entries {
		var changes []change
		if err := json.Unmarshal(entry.Value, &changes); err != nil {
			return nil, fmt.Errorf("%w: read %s: %w", external.ErrCompacted, entry.Key, err)
		}
		commits[i].Revision = entry.ModRevision
		for j, c := range changes {
			commits[i].Ops = append(commits[i].Ops, store.Op{Key: c.Key, Value: c.Value, Delete: c.Delete})
			if delete(omitted, c.Key); c.Omitted {
				omitted[c.Key] = place{i, j}
			}
		}
	}
	for keys := range slices.Chunk(slices.Collect(maps.Keys(omitted)), maxOps) {
		var gets []api.KVTxnOp
		for _, key := range keys {
			gets = append(gets, api.KVTxnOp{Verb: api.KVGet, Key: key})
		}
		pairs, err := e.txn(ctx, gets...)
		if err != nil {
			return nil, err
		}
		for _, p := range pairs {
			if at, ok := omitted[p.Key]; ok && commits[at.commit].Revision == p.ModRevision {
				commits[at.commit].Ops[at.op].Value = p.Value
				delete(omitted, p.Key)
			}
		}
	}
	if len(omitted) > 0 {
		return nil, store.ErrConflict
	}
	return commits, nil
}
