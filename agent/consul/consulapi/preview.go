package consulapi

import (
	"context"
	"maps"
	"time"

	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/internal/platform/consul"
)

const (
	// previewAge is how long a preview is used. It matches the TTL of the records that depend on health.
	previewAge = time.Second
	// maxPreviews limits the names that have a preview. Lookups of other names wait for the whole catalog.
	maxPreviews = 256
)

// A preview is a mirror of a single service or node, which serves DNS while the token's own mirror is loading.
// Directory.mu guards it.
type preview struct {
	mirror  *mirror   // nil until a server has sent it
	expires time.Time // zero while the request is in progress
}

func (p *preview) expired() bool { return !p.expires.IsZero() && time.Now().After(p.expires) }

// preview returns the preview of a topic. If there is none, it requests one and returns consul.ErrNotLoaded. It
// requires d.mu.
func (d *Directory) preview(t topic) (*mirror, error) {
	if p := d.previews[t]; p != nil && !p.expired() {
		if p.mirror == nil {
			return nil, consul.ErrNotLoaded
		}

		return p.mirror, nil
	}

	maps.DeleteFunc(d.previews, func(_ topic, p *preview) bool { return p.expired() })

	connection, _ := d.server.host.View.Connection()
	if d.who == nil || connection == nil || len(d.previews) >= maxPreviews {
		return nil, consul.ErrNotLoaded
	}

	p, who := new(preview), d.who
	d.previews[t] = p

	go func() {
		m := fetchPreview(d.server, catalogpb.NewCatalogClient(connection.Conn), who, t)

		d.mu.Lock()
		defer d.mu.Unlock()

		p.mirror, p.expires = m, time.Now().Add(previewAge)
		d.changed.Announce()
	}()

	return nil, consul.ErrNotLoaded
}

// fetchPreview returns nil on any failure. The lookup then waits for the watch, which reports the cause.
func fetchPreview(s *Server, servers catalogpb.CatalogClient, who *caller, t topic) *mirror {
	request := &catalogpb.LookupRequest{Token: who.token.Reveal(), Node: t.name.Name}
	if t.kind == topicService { // the agent itself may be an instance
		request.Namespace, request.Service, request.Node = t.name.Namespace, t.name.Name, s.host.Node
	}

	ctx, cancel := context.WithTimeout(context.Background(), remoteTimeout)
	defer cancel()

	update, err := servers.Lookup(ctx, request)
	if err != nil || update.GetTokenRejected() {
		return nil
	}

	items, _, err := decodeItems(update)
	if err != nil {
		return nil
	}

	m := newMirror(new(clock))
	m.who, m.agent = who, func() *instance { return agentInstance(s) }
	m.commit(items, &catalogpb.Commit{Full: true})

	return m
}
