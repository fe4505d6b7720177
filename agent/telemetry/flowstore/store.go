// Package flowstore stores a host's traffic history: 24 hours of counts at four resolutions, with
// bounded memory and disk usage. See proxy/flow/tally/DESIGN.md.
package flowstore

import (
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

const (
	// diskBudget is shared by the tiers on disk. The rest of 20 MiB is for files being replaced.
	diskBudget = 19 << 20
	// maxChunks is the number of batches at which a bucket is compacted.
	maxChunks = 12
	// kept is the retention of the on-disk tiers, in seconds. It has an extra hour because windows are rounded outward.
	kept = int64((flow.CountsKept + time.Hour) / time.Second)
	// sessionRetention is how long a proxy process's mark is retained after its last batch.
	sessionRetention = 10 * time.Minute
)

// tier holds all counts since a point in time, in buckets of equal length. Times are Unix seconds.
type tier struct {
	step, keep int64
	budget     int // in bytes
	durable    bool

	from    int64 // older counts were dropped or predate a crash
	buckets map[int64]*bucket
}

// bucket holds the counts for one step of a tier. It is in memory, on disk, or both.
type bucket struct {
	// chunks are immutable encoded tables. The slice is empty while the bucket is only on disk.
	chunks [][]byte
	// marks are saved with the counts, so that a batch redelivered after a crash is added only to the buckets that lack it.
	marks tally.Marks
	dirty bool
	disk  int // disk space used by its file
}

func (b *bucket) size() (n int) {
	for _, chunk := range b.chunks {
		n += len(chunk)
	}
	return max(n, b.disk)
}

// chunksOf returns the chunks for a table and its TCP table, which may be empty.
func chunksOf(table, tcp []byte) [][]byte {
	if len(tcp) == 0 {
		return [][]byte{table}
	}
	return [][]byte{table, tcp}
}

// compact merges the chunks into one table and one TCP table, and returns them.
func (b *bucket) compact() (table, tcp []byte) {
	switch {
	case len(b.chunks) == 0: // it is on disk
		return nil, nil
	case len(b.chunks) == 1:
		return b.chunks[0], nil
	case len(b.chunks) == 2 && tally.IsTCP(b.chunks[1]):
		return b.chunks[0], b.chunks[1]
	}
	calls, sessions := tally.Table{}, tally.Table{}
	for _, chunk := range b.chunks {
		sum := calls
		if tally.IsTCP(chunk) {
			sum = sessions
		}
		_ = tally.Scan(chunk, sum.Add) // keep the readable part of a damaged chunk
	}
	table, tcp = calls.Encode(), sessions.EncodeTCP()
	b.chunks = chunksOf(table, tcp)
	return table, tcp
}

// Store holds a host's traffic history. Create it with Open. It is safe for concurrent use.
type Store struct {
	dir statedir.Dir
	log *slog.Logger

	saving sync.Mutex // acquired before mu

	mu          sync.Mutex
	tiers       []*tier // the longest buckets first
	have, saved tally.Marks
	heard       map[string]int64 // by session: the time of the first Save after its last batch
	expired     []string         // files to remove
}

func newTiers() []*tier {
	all := []*tier{
		{step: 600, keep: kept, budget: 16 << 20, durable: true},
		{step: 60, keep: kept, budget: diskBudget, durable: true},
		{step: 10, keep: 330, budget: 1280 << 10},
		{step: 1, keep: 40, budget: 768 << 10},
	}
	for _, t := range all {
		t.buckets = map[int64]*bucket{}
	}
	return all
}

// Pull returns the request that fetches new counts from the proxies.
func (s *Store) Pull() tally.Pull {
	s.mu.Lock()
	defer s.mu.Unlock()
	return tally.Pull{Have: maps.Clone(s.have), Saved: maps.Clone(s.saved)}
}

// Add adds a batch, unless it was added before, even by an earlier process. The batches of a
// session must come in order.
func (s *Store) Add(batch tally.Batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.have.Has(batch) {
		return
	}
	s.have[batch.Session] = batch.Seq
	delete(s.heard, batch.Session)
	for _, t := range s.tiers {
		start := batch.Time - batch.Time%t.step
		if start < t.from {
			continue
		}
		b := t.buckets[start]
		if b == nil {
			b = &bucket{marks: tally.Marks{}}
			t.buckets[start] = b
			if before := t.buckets[start-t.step]; before != nil {
				before.compact()
			}
		} else if b.chunks == nil {
			s.load(t, start, b)
		}
		if !b.marks.Has(batch) {
			b.marks[batch.Session], b.chunks, b.dirty = batch.Seq, append(b.chunks, chunksOf(batch.Table, batch.TCPTable)...), true
		}
		if len(b.chunks) >= maxChunks {
			b.compact()
		}
		if !t.durable {
			s.trim(t, batch.Time, t.budget)
		}
	}
}

// trim drops the buckets that are too old or don't fit, and returns the total size of the remaining ones.
func (s *Store) trim(t *tier, now int64, budget int) (size int) {
	for i, start := range slices.Backward(slices.Sorted(maps.Keys(t.buckets))) {
		b := t.buckets[start]
		if newest := i == len(t.buckets)-1; start >= t.from && start+t.step > now-t.keep && (size+b.size() <= budget || newest) {
			size += b.size()
			continue
		}
		t.from = max(t.from, start+t.step)
		s.drop(t, start)
	}
	return size
}

func (s *Store) drop(t *tier, start int64) {
	if t.buckets[start].disk > 0 {
		s.expired = append(s.expired, t.file(start))
	}
	delete(t.buckets, start)
}

// expire trims all tiers and forgets processes that have exited.
func (s *Store) expire(now time.Time) {
	disk := diskBudget
	for _, t := range s.tiers {
		whole := now.Unix() - now.Unix()%t.step
		if t != s.tiers[0] { // the first tier may hold more of the current bucket
			whole += t.step
		}
		if t.from > whole { // the clock was set back
			for start := range t.buckets {
				s.drop(t, start)
			}
			t.from = whole
		}
		if t.durable {
			disk -= s.trim(t, now.Unix(), min(t.budget, disk))
		} else {
			s.trim(t, now.Unix(), t.budget)
		}
	}
	for session := range s.saved {
		if at, idle := s.heard[session]; !idle {
			s.heard[session] = now.Unix()
		} else if now.Sub(time.Unix(at, 0)) > sessionRetention {
			delete(s.heard, session)
			delete(s.have, session)
			delete(s.saved, session)
		}
	}
}
