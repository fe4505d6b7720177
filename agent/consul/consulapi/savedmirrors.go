package consulapi

import (
	"context"
	"encoding/hex"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/client"
)

const (
	// mirrorsFile has a checkpoint of each mirror, for an agent that starts while the servers are down.
	mirrorsFile = "consul-catalog.json"
	// saveRate limits the average bytes per second that a busy catalog writes to disk.
	saveRate = 100 << 10
)

// savedMirror is a mirror, or its changes since the previous save. A nil entry was deleted.
type savedMirror struct {
	// Current is when the mirror was last known to be up to date.
	Current   time.Time                 `json:"current"`
	Instances map[string]*savedInstance `json:"instances"`
	Nodes     map[string]*savedNode     `json:"nodes"`
	Records   map[string]*nodeRecord    `json:"records"`
}

type savedInstance struct {
	Item    client.Item          `json:"item"`
	Port    catalog.InstancePort `json:"port"`
	Removed time.Time            `json:"removed,omitzero"`
}

type savedNode struct {
	Address string            `json:"address"`
	Labels  map[string]string `json:"labels,omitempty"`
	Stale   bool              `json:"stale,omitzero"`
}

// allMirrors returns the running and the dormant mirrors, by the hash of their token.
func allMirrors(s *Server) map[[32]byte]*mirror {
	s.mu.Lock()
	defer s.mu.Unlock()

	maps.DeleteFunc(s.dormant, func(key [32]byte, _ *mirror) bool { return s.saved.get(key) == nil })
	all := maps.Collect(maps.All(s.dormant))

	for key, c := range s.callers {
		if c.mirror != nil && c.mirror.cause() == nil {
			all[key] = c.mirror
		}
	}

	return all
}

// loadMirrors returns the previous process's mirrors.
func loadMirrors(s *Server) map[[32]byte]*mirror {
	disk := journal{dir: s.host.Dir}

	all, err := disk.load()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		s.host.Log.Error("ignoring the saved catalog of the Consul API", slog.Any("error", err))
		return nil
	}

	mirrors := map[[32]byte]*mirror{}
	for name, saved := range all {
		key, _ := hex.DecodeString(name)
		if len(key) == 32 {
			mirrors[[32]byte(key)] = saved.mirror(&s.clock)
		}
	}

	return mirrors
}

func (saved savedMirror) mirror(clock *clock) *mirror {
	m := newMirror(clock)

	for name, record := range saved.Records {
		if record != nil {
			m.records[name] = *record
		}
	}

	m.watch = watch{err: errNoServer, lost: saved.Current, saved: true}

	for name, n := range saved.Nodes {
		if n == nil {
			continue
		}

		m.putNode(name, &node{name: name, address: n.Address, labels: n.Labels, stale: n.Stale, created: m.index, modified: m.index}, m.index)
	}

	for _, one := range saved.Instances {
		if one == nil {
			continue
		}

		i, ok := readInstance(one.Item)
		if !ok {
			continue
		}

		i.port = one.Port
		i.created, i.modified = m.index, m.index

		if one.Removed.IsZero() {
			m.putInstance(one.Item.Name, i, m.index)
		} else {
			m.departed[one.Item.Name] = departure{instance: i, removed: one.Removed}
		}
	}

	return m
}

// saveMirrors writes the mirrors to disk when they have changed, and once more when ctx is done. When an outage starts, it
// writes them at once, because no server would repair the copy after a crash.
func saveMirrors(ctx context.Context, s *Server) {
	var (
		written map[*mirror]uint64
		due     time.Time
	)

	disk := journal{dir: s.host.Dir}
	outage := s.outage.Next()

	for stopping := false; !stopping; {
		select {
		case <-ctx.Done():
			stopping = true
		case <-outage:
			outage, due = s.outage.Next(), time.Time{}
		case <-changes.Beat(changes.IdleInterval):
		}

		mirrors := allMirrors(s)
		versions := map[*mirror]uint64{}

		for _, m := range mirrors {
			m.mu.RLock()
			versions[m] = m.version
			m.mu.RUnlock()
		}

		if maps.Equal(versions, written) || !stopping && time.Now().Before(due) {
			continue
		}

		maps.DeleteFunc(mirrors, func(_ [32]byte, m *mirror) bool { return !m.hasCatalog() })

		size, err := disk.save(mirrors)
		if err != nil {
			s.host.Log.ErrorContext(ctx, "cannot save the catalog of the Consul API to disk", slog.Any("error", err))
		}

		written = versions
		due = time.Now().Add(time.Duration(size/saveRate) * time.Second)
	}
}

// hasCatalog reports whether the mirror was loaded from a server or from disk.
func (m *mirror) hasCatalog() bool {
	m.mu.RLock()
	defer m.mu.RUnlock()

	return m.watch.loaded || m.watch.saved
}

// takeUnsaved returns what changed since the last call, or everything if full is set.
func (m *mirror) takeUnsaved(full bool) savedMirror {
	m.mu.Lock()
	defer m.mu.Unlock()

	if full {
		m.markAllUnsaved()
	}

	saved := savedMirror{
		Current:   time.Now(),
		Instances: map[string]*savedInstance{},
		Nodes:     map[string]*savedNode{},
		Records:   map[string]*nodeRecord{},
	}

	if m.watch.err != nil && m.watch.lost.Before(saved.Current) {
		saved.Current = m.watch.lost
	}

	for name := range m.unsavedNodes {
		saved.Nodes[name] = nil
		if n, ok := m.nodes[name]; ok {
			saved.Nodes[name] = &savedNode{Address: n.address, Labels: n.labels, Stale: n.stale}
		}

		saved.Records[name] = nil
		if record, ok := m.records[name]; ok {
			saved.Records[name] = &record
		}
	}

	for key := range m.unsavedInstances {
		saved.Instances[key] = nil

		if d, ok := m.departed[key]; ok {
			saved.Instances[key] = &savedInstance{Item: d.item, Port: d.port, Removed: d.removed}
		} else if i, ok := m.instances[key]; ok {
			saved.Instances[key] = &savedInstance{Item: i.item, Port: i.port}
		}
	}

	m.unsavedInstances = map[string]bool{}
	m.unsavedNodes = map[string]bool{}

	return saved
}

// markAllUnsaved requires m.mu.
func (m *mirror) markAllUnsaved() {
	clear(m.unsavedNodes)
	clear(m.unsavedInstances)

	for name := range m.records { // every node has a record
		m.unsavedNodes[name] = true
	}

	for key := range m.instances {
		m.unsavedInstances[key] = true
	}

	for key := range m.departed {
		m.unsavedInstances[key] = true
	}
}
