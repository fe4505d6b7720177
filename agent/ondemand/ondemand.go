// Package ondemand tracks the services that a host calls without an upstream block. The agent
// subscribes to them just as it does to declared upstreams, including after a restart.
package ondemand

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/fair"
)

const (
	// Max limits the uses per host. fair.Admits leaves headroom for other namespaces.
	Max = 1024
	// MaxPerSource limits the uses per source, so that one source can't crowd out the others.
	MaxPerSource = 256
	// idle is how long a use is guaranteed to be kept. After that, it is evicted only to make room,
	// because a monthly job must still find its destination while the servers are down.
	idle = time.Hour

	file      = "uses.json"
	saveRetry = 5 * time.Second
	// fullFor is how long a source that hit a limit is rejected without another search for room.
	fullFor = time.Second
)

// ErrFull is wrapped when there is no room for another use.
var ErrFull = errors.New("too many on-demand upstreams (services called without an upstream block)")

// A Use records that a local service calls another service.
type Use struct {
	// Source is zero for a DNS query, which doesn't identify the client.
	Source      catalog.Name `json:"source,omitzero"`
	Destination catalog.Name `json:"destination"`
	// Peer is the peer mesh that exports the destination, or empty for this mesh.
	Peer string `json:"peer,omitempty"`
}

// Upstream returns the upstream that would declare the use.
func (u Use) Upstream() catalog.Upstream {
	return catalog.Upstream{Service: catalog.WithPeer(u.Peer, u.Destination.String())}
}

// Topic returns the topic that has the destination's instances.
func (u Use) Topic() view.Topic {
	if u.Source.IsZero() {
		return view.Instances(u.Destination)
	}
	return view.UpstreamOf(u.Source, u.Upstream())
}

// Set holds a host's on-demand upstreams. It is safe for concurrent use.
type Set struct {
	dir     statedir.Dir
	log     *slog.Logger
	changed changes.Signal

	mu      sync.Mutex
	last    map[Use]time.Time
	unsaved bool
	// full caches the error for each source that has hit a limit since fullSince.
	full      map[catalog.Name]error
	fullSince time.Time
}

type record struct {
	Use
	Last time.Time `json:"last"`
}

// Load returns the set that an earlier process saved in dir. A corrupt file is logged and ignored.
func Load(dir statedir.Dir, log *slog.Logger) *Set {
	s := &Set{dir: dir, log: log, last: map[Use]time.Time{}, full: map[catalog.Name]error{}}
	var records []record
	data, err := dir.Read(file)
	if err == nil {
		err = json.Unmarshal(data, &records)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Error("ignoring the saved list of on-demand upstreams; the next call to each one requires a server", slog.Any("error", err))
		return s
	}
	for _, r := range records[:min(len(records), fair.Ceiling(Max))] {
		s.last[r.Use] = r.Last
	}
	return s
}

// Note records a use. It does no I/O.
func (s *Set) Note(u Use) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, known := s.last[u]; !known {
		if err := s.admit(u.Source); err != nil {
			return err
		}
		s.changed.Announce()
	}
	s.last[u], s.unsaved = time.Now(), true
	return nil
}

// admit makes room for another use by source. Every DNS query can add a use, so rejections are cached briefly.
func (s *Set) admit(source catalog.Name) error {
	if time.Since(s.fullSince) >= fullFor {
		clear(s.full)
		s.fullSince = time.Now()
	}
	if s.full[source] == nil && (!s.makeRoom(MaxPerSource, func(o Use) bool { return o.Source == source }) || !s.hostHasRoom(source.Namespace)) {
		s.full[source] = fmt.Errorf("%w: the limit is %d per caller and %d per host within an hour", ErrFull, MaxPerSource, Max)
	}
	return s.full[source]
}

// hostHasRoom reports whether a caller in the namespace can add a use.
func (s *Set) hostHasRoom(namespace string) bool {
	if s.makeRoom(Max, func(Use) bool { return true }) {
		return true
	}
	held := 0
	for u := range s.last {
		if u.Source.Namespace == namespace || u.Source.IsZero() { // a DNS query could come from any namespace
			held++
		}
	}
	return fair.Admits(held, len(s.last), Max)
}

// makeRoom reports whether counts selects fewer than limit uses. At the limit, it first evicts the oldest of them, if that one is idle.
func (s *Set) makeRoom(limit int, counts func(Use) bool) bool {
	n, oldest := 0, Use{}
	for u, last := range s.last {
		if !counts(u) {
			continue
		}
		if n++; n == 1 || last.Before(s.last[oldest]) {
			oldest = u
		}
	}
	if n >= limit && time.Since(s.last[oldest]).Abs() > idle {
		delete(s.last, oldest)
		n--
	}
	return n < limit
}

// All returns the uses, sorted by source and destination.
func (s *Set) All() []Use {
	s.mu.Lock()
	all := slices.Collect(maps.Keys(s.last))
	s.mu.Unlock()
	slices.SortFunc(all, func(a, b Use) int {
		return cmp.Or(a.Source.Compare(b.Source), a.Destination.Compare(b.Destination), cmp.Compare(a.Peer, b.Peer))
	})
	return all
}

// Changed returns a channel that is closed when the result of All changes. Call it before All.
func (s *Set) Changed() <-chan struct{} { return s.changed.Next() }

// Run persists the set until ctx is done. It saves new uses immediately, and their timestamps periodically.
func (s *Set) Run(ctx context.Context) error {
	for failed := false; ; {
		changed, wait, ended := s.Changed(), idle/2, ctx.Err() != nil
		err := s.save()
		if err != nil && !failed {
			s.log.ErrorContext(ctx, "cannot save the list of on-demand upstreams to disk", slog.Any("error", err))
		}
		if failed = err != nil; failed {
			changed, wait = nil, saveRetry
		}
		if ended {
			return nil //nolint:nilerr // an agent part returns nil when it is stopped
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-time.After(wait):
		}
	}
}

func (s *Set) save() error {
	s.mu.Lock()
	unsaved, records := s.unsaved, make([]record, 0, len(s.last))
	for u, last := range s.last {
		records = append(records, record{u, last})
	}
	s.unsaved = false
	s.mu.Unlock()
	if !unsaved {
		return nil
	}
	data, err := json.Marshal(records)
	if err == nil {
		err = s.dir.Write(file, data)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unsaved = s.unsaved || err != nil
	return err
}
