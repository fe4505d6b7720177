package keyring

import (
	"context"
	"encoding/json"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

const (
	// askTimeout is how long a server has to report its keys.
	askTimeout = 3 * time.Second
	// settleTime is how long calls between servers have to move off connections authenticated only with the old key.
	settleTime = time.Second
)

// Peer returns another server's Report.
type Peer func(ctx context.Context) ([]byte, error)

// report describes the keys that a server has.
type report struct {
	client.ServerKeys
	// Serial is the serial of the record that the server follows. Settled reports whether it has followed it for settleTime.
	Serial  uint64 `json:"serial"`
	Settled bool   `json:"settled"`
}

func (r *Ring) report() report {
	r.reload()
	out := report{ServerKeys: client.ServerKeys{Name: r.config.Server, Responded: true}}
	if err := r.Problem(); err != nil {
		out.Problem = err.Error()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	out.Active, out.AuditKey, out.AuditSince = r.active.id, r.local.AuditKey, r.local.AuditSince
	if r.fileErr == nil {
		out.File, out.New = ids(r.file), ids(r.staged())
	}
	out.Serial, out.Settled = r.local.Serial, time.Since(r.since) >= settleTime
	return out
}

// Report returns the response to the ClusterKeys RPC.
func (r *Ring) Report() ([]byte, error) { return json.Marshal(r.report()) }

// survey queries all servers, including those that are down but still have a record.
func (o Rotator) survey(ctx context.Context, s *state.Snapshot) []report {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	peers := o.Peers()
	names := append(slices.Collect(maps.Keys(peers)), o.Ring.config.Server)
	for name, server := range state.Servers.All(s) {
		if server.Value.ID != "" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	reports := make([]report, len(names))
	var asking sync.WaitGroup
	for i, name := range names {
		asking.Go(func() {
			if name == o.Ring.config.Server {
				reports[i] = o.Ring.report()
			} else {
				reports[i] = ask(ctx, name, peers[name])
			}
		})
	}
	asking.Wait()
	return reports
}

func ask(ctx context.Context, name string, peer Peer) (r report) {
	failed := report{ServerKeys: client.ServerKeys{Name: name, Problem: "it is down"}}
	if peer == nil {
		return failed
	}
	response, err := peer(ctx)
	if err != nil {
		failed.Problem = err.Error()
		return failed
	}
	if json.Unmarshal(response, &r) != nil || !r.Responded {
		failed.Problem = "its response is invalid"
		return failed
	}
	r.Name = name
	return r
}

// Status returns the keys of a state, and what the servers report about them.
func (o Rotator) Status(ctx context.Context, s *state.Snapshot) client.ClusterKeys {
	record, reports, secrets := storedIn(s), o.survey(ctx, s), o.Ring.countSecrets(s)
	out := client.ClusterKeys{Active: record.Active, Rotating: record.Retiring != ""}
	add := func(id string, keyState client.KeyState, since time.Time) {
		if id == "" || slices.ContainsFunc(out.Keys, func(k client.ClusterKey) bool { return k.ID == id }) {
			return
		}
		k := client.ClusterKey{ID: id, State: keyState, Since: since, Servers: []string{}, Secrets: secrets[id]}
		for _, r := range reports {
			if slices.Contains(r.File, id) {
				k.Servers = append(k.Servers, r.Name)
			}
		}
		out.Keys = append(out.Keys, k)
	}
	for _, retired := range record.Retired {
		add(retired.ID, client.KeyRetired, retired.At)
	}
	add(record.Retiring, client.KeyRetiring, record.Since)
	add(record.Active, client.KeyActive, record.Since)
	for _, r := range reports {
		out.Servers = append(out.Servers, r.ServerKeys)
		out.Rotating = out.Rotating || r.Responded && r.Serial < record.Serial
		for _, id := range r.New {
			add(id, client.KeyNew, time.Time{})
		}
	}
	for _, r := range reports {
		for _, id := range r.File {
			add(id, client.KeyUnused, time.Time{})
		}
	}
	return out
}
