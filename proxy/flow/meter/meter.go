// Package meter counts a proxy's traffic by service pair, path template and outcome. It uses bounded memory, and keeps the counts
// until the agent has saved them. Counting a request takes one lock-free tree lookup and one atomic addition. See
// proxy/flow/tally/DESIGN.md.
package meter

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

const (
	// generationAge is how often the counters are replaced, to free the space of unused paths.
	generationAge = time.Hour
	// generationGrace is how long the old counters are still read, because a request may have just looked one up.
	generationGrace = time.Minute
	// maxBatch is the size in bytes at which a new batch starts.
	maxBatch = 512 << 10
	// maxBacklog limits the size of pending batches. Beyond it, the counters keep accumulating, so only time resolution is lost.
	maxBacklog = 4 << 20
	// batchCost is a batch's overhead in addition to its table.
	batchCost = 128
	// unpolledInterval is the interval between batches when no agent is polling. It grows with the backlog.
	unpolledInterval = 1500 * time.Millisecond
)

// Meter holds a proxy's traffic counters. It is safe for concurrent use. Create one with New.
type Meter struct {
	current atomic.Pointer[generation]
	session string
	dir     string

	mu        sync.Mutex
	old       *generation
	createdAt time.Time // creation time of current
	lastCut   time.Time
	paused    bool // the counters were empty when Pause was last called
	unpolled  bool // Tick has cut a batch since the last Pull
	seq       uint64
	backlog   []tally.Batch
	adopted   map[string]tally.Batch // by file: its last batch
}

// New returns a meter for the process identified by session. Exiting processes leave
// their counts in dir for the next one. An empty dir disables that.
func New(session, dir string, now time.Time) *Meter {
	m := &Meter{session: session, dir: dir, createdAt: now, lastCut: now, adopted: map[string]tally.Batch{}}
	m.current.Store(newGeneration())
	return m
}

// Edge returns the counters of a link. It takes a lock, so keep the result in a Ref.
func (m *Meter) Edge(link Link) *Edge { return m.current.Load().edge(link) }

// Pull returns the batches that the agent doesn't have yet, up to now, and discards the
// ones that it has saved. Each session's batches are in order.
func (m *Meter) Pull(p tally.Pull, now time.Time) []tally.Batch {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.unpolled = false
	m.inherit(p.Saved)
	m.backlog = slices.DeleteFunc(m.backlog, p.Saved.Has)
	if m.waiting() < 2*maxBacklog { // a reconnected agent gets everything in one pull
		m.cut(now)
	}
	return slices.DeleteFunc(slices.Clone(m.backlog), p.Have.Has)
}

// Tick cuts timestamped batches while no agent is polling. Call it about once a second.
func (m *Meter) Tick(now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	size := m.waiting()
	interval := unpolledInterval << (8 * size / maxBacklog)
	if m.unpolled && interval == unpolledInterval {
		interval = 0 // keep the one-second resolution while there is plenty of room
	}
	if size < maxBacklog && now.Sub(m.lastCut) >= interval {
		m.unpolled = true
		m.cut(now)
	}
}

// Pause replaces Tick while there is no traffic. Call Resume when traffic starts again.
func (m *Meter) Pause(now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.paused = m.waiting() < maxBacklog; m.paused {
		m.cut(now)
	}
}

// Resume starts the next batch at now, so that new traffic isn't attributed to the start of the pause.
func (m *Meter) Resume(now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.paused {
		m.paused, m.lastCut = false, now
	}
}

func (m *Meter) waiting() (size int) {
	for _, b := range m.backlog {
		size += batchCost + len(b.Table) + len(b.TCPTable)
	}
	return size
}

// cut moves the counts into the backlog.
func (m *Meter) cut(now time.Time) {
	var (
		table tally.Encoder
		tcp   tally.TCPEncoder
		k     tally.Key
		bins  [flow.Bins]uint64
	)
	// Use the current wall clock, which may have been adjusted since the last cut. The
	// agent polls just after each second, for the second that has ended.
	v := tally.Value{First: now.Add(-now.Sub(m.lastCut)).Unix()}
	v.Last = max(v.First, now.Add(-time.Second/10).Unix())
	flush := func(from int) {
		if table.Len()+tcp.Len() > from {
			m.seq++
			m.backlog = append(m.backlog, tally.Batch{Session: m.session, Seq: m.seq, Time: v.First, Table: table.Take(), TCPTable: tcp.Take()})
		}
	}
	for _, g := range []*generation{m.old, m.current.Load()} {
		if g == nil {
			continue
		}
		g.mu.RLock()
		counters, tcpCounters := g.counters, g.tcp
		g.mu.RUnlock()
		for _, c := range counters {
			if c.take(&k, &v.Counts, &bins) {
				table.Add(&k, &v)
				flush(maxBatch)
			}
		}
		for _, c := range tcpCounters {
			if c.take(&v.TCP, &bins) {
				addTCP(&tcp, c.link, c.direction, &v)
				flush(maxBatch)
			}
		}
	}
	flush(0)
	m.lastCut = now
	m.renew(now)
}

func (m *Meter) renew(now time.Time) {
	if m.old == nil && now.Sub(m.createdAt) >= generationAge {
		m.old, m.createdAt = m.current.Swap(newGeneration()), now
	}
	if m.old != nil {
		m.old.retire() // repeated, because an edge may have been added during the swap
		if now.Sub(m.createdAt) >= generationGrace {
			m.old = nil
		}
	}
}
