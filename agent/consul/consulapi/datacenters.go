package consulapi

import (
	"bytes"
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// maxRemoteMirrors limits the pairs of a token and a datacenter whose listings are cached.
const maxRemoteMirrors = 256

var errNoPath = &failure{http.StatusInternalServerError, "No path to datacenter"}

// datacenters serves queries for other datacenters: the peer meshes that are declared as such. It is safe for concurrent use.
type datacenters struct {
	server *Server
	// named is set if the operator has configured the local datacenter's name. Otherwise, a peer mesh can have it.
	named bool

	mu      sync.Mutex
	mirrors map[remoteKey]*remoteMirror
	used    map[remoteKey]time.Time
}

type remoteKey struct {
	token      [32]byte // zero for a mirror that tracks only availability
	datacenter string
}

func newDatacenters(s *Server, named bool) *datacenters {
	return &datacenters{server: s, named: named, mirrors: map[remoteKey]*remoteMirror{}, used: map[remoteKey]time.Time{}}
}

// route returns the other datacenter that must serve a request, or "" if it is for this one.
func (d *datacenters) route(c *call) (string, error) {
	name := cmp.Or(c.query.Get("dc"), c.query.Get("datacenter"))
	if name == "" {
		return "", nil
	}

	isDatacenter, isPeer := d.server.host.View.Snapshot().PeerDatacenters()[consul.Label(name)]
	path := c.URL.Path

	switch {
	case name == d.server.cfg.Datacenter && (d.named || !isPeer):
		return "", nil
	case !isDatacenter:
		return "", errNoPath
	case c.Method != http.MethodGet:
		return "", fail(errNoPath.status, "%v: writes are not forwarded to %s", errNoPath, name)
	case strings.HasPrefix(path, "/v1/agent/"), path == "/v1/catalog/datacenters":
		return "", nil // as in Consul, these describe the agent, whichever datacenter its client uses
	case strings.HasPrefix(path, "/v1/catalog/connect/"), strings.HasPrefix(path, "/v1/health/connect/"):
		return "", fail(errNoPath.status, "%v: %s lists applications, but not their proxies", errNoPath, name)
	case strings.HasPrefix(path, "/v1/catalog/"), strings.HasPrefix(path, "/v1/health/"):
		return name, nil
	default:
		return "", fail(errNoPath.status, "%v: only catalog and health queries are served for %s", errNoPath, name)
	}
}

// mirrorOf returns a caller's mirror of a datacenter. who may be nil.
func (d *datacenters) mirrorOf(who *caller, datacenter string) *remoteMirror {
	key := remoteKey{datacenter: consul.Label(datacenter)}
	if who != nil {
		key.token = who.key
	}

	d.mu.Lock()
	defer d.mu.Unlock()

	if d.mirrors[key] == nil {
		if len(d.mirrors) >= maxRemoteMirrors {
			byUse := func(a, b remoteKey) int { return d.used[a].Compare(d.used[b]) }
			d.forget(slices.MinFunc(slices.Collect(maps.Keys(d.used)), byUse))
		}

		d.mirrors[key] = newRemoteMirror(&d.server.host, &d.server.clock, key.datacenter)
	}

	d.used[key] = time.Now()

	return d.mirrors[key]
}

// forget requires d.mu.
func (d *datacenters) forget(key remoteKey) {
	delete(d.mirrors, key)
	delete(d.used, key)
}

func (d *datacenters) forgetIdle(idle time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for key, used := range d.used {
		if time.Since(used) >= idle {
			d.forget(key)
		}
	}
}

// list returns the local datacenter, and then the others that can be queried. Templates query each one in turn.
func (d *datacenters) list(c *call) (any, error) {
	local := d.server.cfg.Datacenter

	var others []string
	for name, isDatacenter := range d.server.host.View.Snapshot().PeerDatacenters() {
		if isDatacenter && name != consul.Label(local) {
			others = append(others, name)
		}
	}

	slices.Sort(others)

	var checks sync.WaitGroup
	for i, name := range others {
		checks.Go(func() {
			if _, err := d.mirrorOf(nil, name).await(c.Context(), nil); err != nil {
				others[i] = ""
			}
		})
	}
	checks.Wait()

	return append([]string{local}, slices.DeleteFunc(others, func(name string) bool { return name == "" })...), nil
}

// read is Server.read for another datacenter. As in Consul, it fails without that datacenter, even if the client accepts stale data.
func (d *datacenters) read(c *call, render func(listing) any) (any, error) {
	after, wait, cancel, err := c.blocking()
	if err != nil {
		return nil, err
	}
	defer cancel()

	var last reading

	for {
		remote := d.mirrorOf(c.who, c.datacenter)

		remaining, err := remote.await(c.Context(), c.who)
		if err != nil {
			return nil, err
		}

		now, err := d.server.look(c, remote.mirror, last, 0, render)
		if err != nil {
			return nil, err
		}

		if wait.Err() != nil || last.body == nil && now.index > after || last.body != nil && !bytes.Equal(now.body, last.body) {
			c.stamp(now.index, time.Time{})
			return now.body, nil
		}

		last = now

		select {
		case <-time.After(remaining):
		case <-wait.Done():
		}
	}
}

// A RemoteDirectory is a Directory for another datacenter. It is valid for one query.
type RemoteDirectory struct{ mirror *mirror }

// Datacenter returns another datacenter's directory without blocking. If it has to ask the servers first, it returns
// consul.ErrNotLoaded, and possibly a channel that is closed when they have responded.
func (d *Directory) Datacenter(name string) (RemoteDirectory, <-chan struct{}, error) {
	local, err := d.current()
	if err != nil {
		return RemoteDirectory{}, nil, err
	}

	local.mu.RLock()
	who := local.who
	local.mu.RUnlock()

	remote := d.server.datacenters.mirrorOf(who, name)
	_, pending, err := remote.check(who)

	return RemoteDirectory{remote.mirror}, pending, err
}

// Node is like Directory.Node.
func (d RemoteDirectory) Node(name string) (string, error) {
	d.mirror.mu.RLock()
	defer d.mirror.mu.RUnlock()

	return d.mirror.nodeAddress(name), nil
}

// Targets is like Directory.Targets. This host's traffic capture doesn't extend to other datacenters.
func (d RemoteDirectory) Targets(name catalog.Name, _ bool) ([]consul.Target, error) {
	return d.mirror.targets(name, false), nil
}
