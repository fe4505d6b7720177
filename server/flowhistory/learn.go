package flowhistory

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/query"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/timeline"
)

const (
	// Want identifies another server's query for Uses.
	Want = "uses"
	// learnInterval is how often hosts are queried for the calls seen in the last learnOverlap.
	learnInterval = time.Minute
	learnOverlap  = 3 * time.Minute
	// firstRoundDelay delays the first round, so that agents have time to connect to a starting server.
	firstRoundDelay = 10 * time.Second
	// Every fullSyncEvery rounds, hosts and servers are queried for their full history, in case either side was offline. Every saveEvery
	// rounds, the times are saved even if there are no new calls.
	fullSyncEvery = 60
	saveEvery     = 10
	peerTimeout   = 10 * time.Second
	// ejectionTimeout is how long a list of events waits for the hosts.
	ejectionTimeout = 500 * time.Millisecond
)

// Uses returns the encoded first-seen and last-seen times, for another server.
func (m *Memory) Uses() []byte { return m.ledger.encode() }

// Run keeps the first-seen and last-seen times up to date and saves them to disk. It returns nil when ctx is done.
func (m *Memory) Run(ctx context.Context) error {
	if err := m.load(); err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.cfg.Log.WarnContext(ctx, "cannot load the first-seen and last-seen times of calls; rebuilding them from hosts and other servers",
			slog.String("path", m.cfg.Path), slog.Any("error", err))
	}
	m.learnFromPeers(ctx)
	wait, unsaved := firstRoundDelay, false
	for round := 0; ctx.Err() == nil; round++ {
		select {
		case <-time.After(wait):
			m.learn(ctx, round%fullSyncEvery == 0)
		case <-ctx.Done():
		}
		if wait = learnInterval; m.ledger.due(round%saveEvery == 0 || ctx.Err() != nil) || unsaved {
			table := m.Uses()
			sum := sha256.Sum256(table)
			err := system.WriteDurably(m.cfg.Path, append(sum[:], table...))
			if err != nil && !unsaved {
				m.cfg.Log.WarnContext(ctx, "cannot save the first-seen and last-seen times of calls", slog.Any("error", err))
			}
			unsaved = err != nil
		}
	}
	return nil
}

func (m *Memory) load() error {
	data, err := os.ReadFile(m.cfg.Path)
	if err != nil {
		return err
	}
	table := data[min(len(data), sha256.Size):]
	if sum := sha256.Sum256(table); !bytes.HasPrefix(data, sum[:]) {
		return tally.ErrDamaged
	}
	return m.ledger.merge(table, time.Now())
}

// learn runs one round. Later rounds make up for any failures.
func (m *Memory) learn(ctx context.Context, thorough bool) {
	back := learnOverlap
	if thorough {
		back = flow.CountsKept
		m.ledger.expire(time.Now())
		m.learnFromPeers(ctx)
	}

	ctx, cancel := query.WithElasticTimeout(ctx, learnInterval)
	defer cancel()

	now := time.Now()
	_, _, err := m.recall(ctx, Reader{}, tally.Ask(flow.Window{By: tally.ByUse, Since: now.Add(-back)}, now))
	if thorough && err == nil {
		m.learned.Store(true)
	}
	m.learnEjections(ctx, min(back, fullSyncEvery*learnInterval+learnOverlap))
}

func (m *Memory) learnFromPeers(ctx context.Context) {
	for _, p := range m.cfg.Peers() {
		ctx, cancel := context.WithTimeout(ctx, peerTimeout)
		_ = p.Ask(ctx, []byte(`{"want":"`+Want+`"}`), func(table []byte) error { return m.ledger.merge(table, time.Now()) })
		cancel()
	}
}

// Ejections records the latest ejections and cuts now, at most once per second.
func (m *Memory) Ejections(ctx context.Context) {
	if now := time.Now().Unix(); m.ejections.Swap(now) != now {
		ctx, cancel := context.WithTimeout(ctx, ejectionTimeout)
		defer cancel()
		m.learnEjections(ctx, learnOverlap)
	}
}

// learnEjections records one event for each instance, reason and minute, however many callers
// have ejected it. The same query also returns the cuts.
func (m *Memory) learnEjections(ctx context.Context, back time.Duration) {
	now := time.Now()
	q := tally.Ask(flow.Window{By: tally.ByEjection, Since: now.Add(-back), Step: catalog.Duration(time.Minute)}, now)
	q.Cuts = true
	got, _ := m.cfg.Recall(ctx, q) // on error, it still has the hosts that responded in time
	m.recordCuts(got.Table, q.Until.Unix())
	s := m.cfg.State.Snapshot()
	for k, v := range got.Table {
		if _, known := state.Services.Get(s, flow.Service(k.Destination)); !known || k.Side != tally.Ejection || k.IsCut() || v.First > q.Until.Unix() {
			continue
		}
		instance := catalog.InstanceKey{Service: flow.Service(k.Destination), Node: k.Node, ID: k.Instance}
		e := timeline.About(client.TimelineEjection, instance, "was ejected by "+flow.Short(k.Source, m.cfg.TrustDomain)+": "+k.Reason)
		e.ID, e.Time, e.Source = timeline.ID(instance, k.Reason, k.Time), tally.Time(v.First), flow.Service(k.Source).String()
		m.cfg.Record(e)
	}
}
