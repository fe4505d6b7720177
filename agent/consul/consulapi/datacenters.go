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

	"github.com/meshd/meshd/agent/view"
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
	name, path := cmp.Or(c.query.Get("dc"), c.query.Get("datacenter")), c.URL.Path
	if name == "" || ignoresDatacenter(path) {
		return "", nil
	}

	isDatacenter, isPeer := d.server.host.View.Snapshot().PeerDatacenters()[consul.Label(name)]

	switch {
	case name == d.server.cfg.Datacenter && (d.named || !isPeer):
		return "", nil
	case !isDatacenter:
		return "", errNoPath
	case c.Method != http.MethodGet && c.Method != http.MethodHead:
		return "", fail(errNoPath.status, "%v: writes are not forwarded to %s", errNoPath, name)
	case strings.HasPrefix(path, "/v1/agent/"), path == "/v1/acl/token/self":
		return "", nil // this mesh's certificates and tokens are the ones that a client uses for every datacenter
	case strings.HasPrefix(path, "/v1/catalog/connect/"), strings.HasPrefix(path, "/v1/health/connect/"):
		return "", fail(errNoPath.status, "%v: %s lists applications, but not their proxies", errNoPath, name)
	case strings.HasPrefix(path, "/v1/catalog/"), strings.HasPrefix(path, "/v1/health/"), strings.HasPrefix(path, "/v1/status/"):
		return name, nil
	default:
		return "", fail(errNoPath.status, "%v: only catalog, health and status queries are served for %s", errNoPath, name)
	}
}

// ignoresDatacenter reports whether an endpoint is about the agent itself. Clients add their datacenter to every request,
// and Consul's agent ignores it for these, even if it is unknown.
func ignoresDatacenter(path string) bool {
	switch {
	case strings.HasPrefix(path, "/v1/agent/connect/ca/"): // Consul forwards these
		return false
	case strings.HasPrefix(path, "/v1/agent/"), strings.HasPrefix(path, "/v1/meshd/"):
		return true
	default:
		return path == "/" || path == "/v1/catalog/datacenters"
	}
}

// ifReachable wraps a status handler. Clients use those as health checks, so they must fail whenever lookups in the
// requested datacenter do.
func (d *datacenters) ifReachable(h handler) handler {
	return func(c *call) (any, error) {
		if c.datacenter != "" {
			if _, err := d.mirrorOf(nil, c.datacenter).await(c.Context(), nil); err != nil {
				return nil, err
			}
		}

		return h(c)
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

// list returns the local datacenter, and then the others. As in Consul, it includes unreachable ones: a template keeps its
// last output when a lookup fails, but drops a datacenter's backends when the list omits it.
func (d *datacenters) list(*call) (any, error) {
	local, seen := d.server.cfg.Datacenter, d.server.host.View.Snapshot()
	if !seen.Has(view.Peers()) {
		return nil, errNoServer
	}

	var others []string
	for name, isDatacenter := range seen.PeerDatacenters() {
		if isDatacenter && name != consul.Label(local) {
			others = append(others, name)
		}
	}

	slices.Sort(others)

	return append([]string{local}, others...), nil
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

		now, err := d.server.look(c, remote.mirror, c.topic(), last, 0, render)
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
	who, err := d.caller()
	if err != nil {
		return RemoteDirectory{}, nil, err
	}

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
func (d RemoteDirectory) Targets(name catalog.Name, port string, _ bool) ([]consul.Target, error) {
	return d.mirror.targets(name, port, false)
}
