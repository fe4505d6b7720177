package consulapi

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"sync"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
)

// A Directory is the catalog as one token sees it, for the agent's DNS server. Its lookups never block, and keep returning the last
// known state while the servers are down. It is safe for concurrent use.
type Directory struct {
	server    *Server
	tokenFile string
	// wanted is closed by the first lookup. Until then, the host doesn't watch the catalog.
	wanted  chan struct{}
	want    sync.Once
	changed changes.Signal

	mu     sync.Mutex
	mirror *mirror // nil until it is loaded
	err    error   // what is wrong with the token
	// who is the token whose mirror is loading, or nil. previews belongs to it.
	who      *caller
	previews map[topic]*preview
}

// NewDirectory returns a Directory that reads the catalog with the token in a file. It shares its mirror with API clients that use the same token.
func NewDirectory(s *Server, tokenFile string) *Directory {
	return &Directory{server: s, tokenFile: tokenFile, wanted: make(chan struct{})}
}

// LoadDirectory is like NewDirectory, but resumes the watch at once if the previous process saved the token's mirror.
// That keeps the saved mirror up to date even if this process gets no lookups.
func LoadDirectory(s *Server, tokenFile string) *Directory {
	d := NewDirectory(s, tokenFile)

	token, _ := consul.ReadToken(tokenFile) // Run reports an unreadable file
	secret, _ := splitToken(token)

	if allMirrors(s)[sha256.Sum256([]byte(secret))] != nil {
		d.want.Do(func() { close(d.wanted) })
	}

	return d
}

// Run keeps the directory up to date, from its first lookup until ctx is done.
func (d *Directory) Run(ctx context.Context) error {
	select {
	case <-ctx.Done():
	case <-d.wanted:
	}
	for ctx.Err() == nil {
		_, reconnected := d.server.host.View.Connection()
		err := d.follow(ctx)
		if err == nil || ctx.Err() != nil {
			continue
		}
		if errors.Is(err, errToken) && d.tokenFile == d.server.cfg.DefaultTokenFile {
			d.server.defaultToken.mesh.Check()
		}
		if failureOf(err) != errNoServer { // without a server, the previous token's mirror is the best there is
			d.set(nil, err)
		}
		select {
		case <-ctx.Done():
		case <-reconnected:
		case <-changes.Beat(changes.IdleInterval):
		}
	}
	return nil
}

// follow holds the mirror of the token that is in the file now. It returns nil when the file changes or ctx is done.
func (d *Directory) follow(ctx context.Context) error {
	token, err := consul.ReadToken(d.tokenFile)
	if err != nil {
		return err
	}
	who := d.server.enter(token)
	if who == nil {
		return errors.New("too many tokens are in use on this agent")
	}
	defer d.server.leave(who)
	if err := who.confirmOrCached(ctx); err != nil {
		return err
	}
	d.setLoading(who)
	defer d.setLoading(nil)
	m, err := d.server.mirrorOf(&call{Request: new(http.Request).WithContext(ctx), who: who}) //nolint:contextcheck // the request carries ctx
	if err != nil {
		return err
	}
	for {
		loading := m.updated.Next()
		if m.loaded() {
			d.set(m, nil)
			d.setLoading(nil)
			loading = nil
		}
		select {
		case <-ctx.Done():
			return nil
		case <-m.ended:
			return m.cause()
		case <-loading:
		case <-changes.Beat(changes.IdleInterval):
			if now, err := consul.ReadToken(d.tokenFile); now != token {
				return err
			}
		}
	}
}

// loaded reports whether the mirror has received the catalog, even if it has lost its server since.
func (m *mirror) loaded() bool {
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.watch.loaded
}

func (d *Directory) set(m *mirror, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.mirror, d.err = m, err
	d.changed.Announce()
}

func (d *Directory) setLoading(who *caller) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.who, d.previews = who, map[topic]*preview{}
	d.changed.Announce()
}

// Changed returns a channel that is closed when a lookup that returned consul.ErrNotLoaded is worth repeating.
func (d *Directory) Changed() <-chan struct{} { return d.changed.Next() }

// Err returns why the token can't be used, or nil.
func (d *Directory) Err() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.err
}

// Problems reports a token that can't be used.
func (d *Directory) Problems() []catalog.Problem {
	err := d.Err()
	if err == nil {
		return nil
	}

	text := fmt.Sprintf("Consul's DNS names do not resolve with the token in %s: %v → save the output of meshctl token create --policy read-only in that file",
		d.tokenFile, err)
	if d.tokenFile == d.server.cfg.DefaultTokenFile { // a read-only token would break registrations
		text = fmt.Sprintf("Consul's DNS names do not resolve with the token in %s: %v → replace the Consul API's default token in that file",
			d.tokenFile, err)
	}

	return []catalog.Problem{{Code: catalog.ProblemDNS, Kind: "consul-token", Severity: catalog.SeverityError, Text: text}}
}

// current returns the token's mirror, once that is loaded.
func (d *Directory) current() (*mirror, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	return d.currentLocked()
}

func (d *Directory) currentLocked() (*mirror, error) {
	d.want.Do(func() { close(d.wanted) })

	switch {
	case d.err != nil:
		return nil, d.err
	case d.mirror == nil || d.mirror.cause() != nil:
		return nil, consul.ErrNotLoaded
	}

	return d.mirror, nil
}

// mirrorFor is like current, but returns a preview of one topic while the mirror is loading.
func (d *Directory) mirrorFor(t topic) (*mirror, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	m, err := d.currentLocked()
	if errors.Is(err, consul.ErrNotLoaded) {
		return d.preview(t)
	}

	return m, err
}

// caller returns the directory's token, even while its mirror is loading.
func (d *Directory) caller() (*caller, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	switch m, err := d.currentLocked(); {
	case err == nil:
		return m.who, nil
	case errors.Is(err, consul.ErrNotLoaded) && d.who != nil:
		return d.who, nil
	default:
		return nil, err
	}
}

// Node returns the address of a node, or "" if the token sees no such node.
func (d *Directory) Node(name string) (string, error) {
	m, err := d.mirrorFor(nodeTopic(name))
	if err != nil {
		return "", err
	}
	m.mu.RLock()
	defer m.mu.RUnlock()
	return m.nodeAddress(name), nil
}

// Targets returns the instances of a service that have an address, and no critical check in health/service. If port isn't
// empty, it returns those with a port of that name. captured has the same meaning as in catalog.Instance.Locate.
func (d *Directory) Targets(name catalog.Name, port string, captured bool) ([]consul.Target, error) {
	m, err := d.mirrorFor(serviceTopic(name))
	if err != nil {
		return nil, err
	}

	return m.targets(name, port, captured)
}

func (m *mirror) targets(name catalog.Name, port string, captured bool) (all []consul.Target, err error) {
	m.mu.RLock()
	defer m.mu.RUnlock()
	if m.withheld[name] {
		return nil, errWithheld
	}
	for _, i := range m.instancesOf(serviceTopic(name), name.Namespace, nil) {
		n, status := m.nodes[i.Node], append(i.checks(), i.nodeChecks()...).AggregatedStatus()
		if i.status.Stale || i.status.Quarantined && (n.stale || m.down[i.Node]) || status != api.HealthPassing && status != api.HealthWarning {
			continue
		}
		listed := direct(i, viewer{captured: captured})
		if port != "" && port != i.port.Name {
			at := slices.IndexFunc(listed.Ports, func(p api.ServicePort) bool { return p.Name == port })
			if at < 0 {
				continue
			}
			listed.Port = listed.Ports[at].Port
		}
		node, _ := splitAddress(cmp.Or(i.MeshAddress, n.address))
		t := consul.Target{Tags: i.ListedTags(), Weight: toUint16(listed.Weights.Passing)}
		if t.Host, t.Port = cmp.Or(listed.Address, node), toUint16(listed.Port); status == api.HealthWarning {
			t.Weight = toUint16(listed.Weights.Warning)
		}
		if i.isAgent {
			t.Port = i.apiPort
		}
		if listed.Address == "" && n.address == t.Host { // as in Consul, not for a registered address
			t.Node = i.Node
		}
		// As in Consul, a registration needs no port. Any other instance without one doesn't respond outside the mesh.
		if t.Host != "" && !consul.Forbidden(t.Host) && (t.Port != 0 || i.isRegistration()) {
			all = append(all, t)
		}
	}
	return all, nil
}

func toUint16(n int) uint16 { return uint16(min(max(n, 0), math.MaxUint16)) }
