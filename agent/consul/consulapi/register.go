package consulapi

import (
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/server/client"
)

const (
	// settleTimeout is how long the response to a change waits for the change to appear in the catalog.
	settleTimeout = 2 * time.Second
	// settleRetry is how often that is checked while the agent sends the servers nothing, in case a read has failed.
	settleRetry = 250 * time.Millisecond
)

func (s *Server) register(c *call) (any, error) {
	o, err := c.body()
	if err != nil {
		return nil, err
	}
	replace, err := c.flag("replace-existing-checks")
	if err != nil {
		return nil, err
	}
	if s.host.Nomad.claims(o) {
		return nil, s.host.Nomad.register(c, o, replace)
	}
	r := readRegistration(o, c.namespace())
	useImportedName(s, &r)
	err = addRegistration(s, c, o, r, replace)
	s.host.Nomad.noteResult(r.ID, r.Definition.Ref(), err)
	return nil, err
}

// addRegistration authorizes and applies the registration r, which was read from o.
func addRegistration(s *Server, c *call, o consul.Object, r registration, replace bool) error {
	if err := o.Err(); err != nil {
		return fail(http.StatusBadRequest, "Invalid service: %v", err)
	}
	if err := mayRegister(s, c, r.Definition.Ref()); err != nil {
		return err
	}
	if r.Destination != "" { // as in Consul, it needs permission for both names
		if err := mayRegister(s, c, consul.Name(r.Definition.Namespace, r.Name)); err != nil {
			return err
		}
	}
	identify(s, c, &r)
	if err := adoptPorts(c, &r.Definition, r.defaultProtocol()); err != nil {
		return err
	}
	if err := r.validate(); err != nil {
		return err
	}
	if err := takeCheckIDs(s, c, r.key(), r.Checks...); err != nil {
		return err
	}
	if err := s.edit(c.Context(), r.key(), func(old *registration) error {
		if err := c.who.manages(old); old.ID != "" && err != nil {
			return err
		}
		for _, earlier := range old.Checks {
			if !replace && !r.hasCheck(earlier.ID) {
				r.Checks = append(r.Checks, earlier)
			}
		}
		r.Maintenance = old.Maintenance
		*old = r
		return nil
	}); err != nil {
		return err
	}
	s.logChanges(c, o, r.ID)
	s.settle(c, r, true)
	return nil
}

func (s *Server) logChanges(c *call, o consul.Object, id string) {
	all := o.Unread()
	for _, n := range o.Notes() {
		all = append(all, n.Field+": "+n.Text)
	}
	if len(all) > 0 {
		s.host.Log.WarnContext(c.Context(), "some fields of a Consul registration are ignored or behave differently", slog.String("id", id), slog.Any("fields", all[:min(len(all), 16)]))
	}
}

// adoptPorts copies the protocols from the central service, as Consul does from service-defaults, unless the
// registration specifies one. fallback applies if neither does.
func adoptPorts(c *call, d *catalog.Definition, fallback catalog.Protocol) error {
	servers, err := c.who.client()
	if err != nil {
		return err
	}
	// Unlike Get, List distinguishes a missing namespace from a missing service.
	list, err := servers.List(c.Context(), client.KindService, client.Selection{Namespace: d.Ref().Namespace, Prefix: d.Name})
	written := d.Protocol
	if len(d.Ports) > 0 {
		written = d.Ports[0].Protocol // a registration has one protocol for all ports
	}
	consul.SetProtocol(d, cmp.Or(written, fallback))
	at := slices.IndexFunc(list.Items, func(item client.Item) bool { return serviceOf(item) == d.Ref() })
	if err != nil || at < 0 {
		return err
	}
	var central catalog.Service
	if err := json.Unmarshal(list.Items[at].Spec, &central); err != nil {
		return err
	}
	usual, hasPorts := central.Port("")
	if d.Port != 0 && hasPorts {
		d.Ports, d.Port, d.Protocol = []catalog.DefinitionPort{{Name: usual.Name, Port: d.Port}}, 0, ""
	}
	for i, own := range d.Ports {
		p, known := central.Port(own.Name)
		if !known && (own.Default || len(d.Ports) == 1) {
			p = usual // the default port is being renamed
		}
		d.Ports[i].Protocol = cmp.Or(written, p.Protocol, fallback)
	}
	return nil
}

// settle waits briefly for a registration to appear in or disappear from the catalog, so that clients
// can read their own writes. The change takes effect either way.
func (s *Server) settle(c *call, r registration, present bool) {
	ctx, cancel := context.WithTimeout(c.Context(), settleTimeout)
	defer cancel()
	servers, err := c.who.client()
	if err != nil {
		return
	}
	definition, listing := r.Definition, r.listing()
	if active, ok := s.host.Services().Snapshot().Service(source.Key(definition)); ok {
		definition = active.Definition // it may have inherited a port
		listing = consul.WithMaintenance(listing, active.Maintenance)
	}
	want, listed := definition.Instance(s.host.Node, ""), consul.ListedOf(listing)
	ref := client.Ref{Kind: client.KindInstance, Parts: []string{want.Ref().Namespace, want.Service, want.Node, want.ID}}
	for ctx.Err() == nil {
		synced := s.host.Synced()
		item, err := servers.Get(ctx, ref)
		var got catalog.Instance
		exists := err == nil && json.Unmarshal(item.Spec, &got) == nil && !isDeregistered(got.Meta)
		if !present && !exists || present && exists && slices.Equal(got.ListedTags(), r.Echo.Tags) && maps.Equal(got.Meta, want.Meta) &&
			reflect.DeepEqual(consul.ListedOf(got.Listing), listed) &&
			(got.Tenancy.Excluded || slices.EqualFunc(withoutAlias(got.Ports), want.Ports, func(a, b catalog.InstancePort) bool { return a.Port == b.Port })) {
			break
		}
		select {
		case <-synced:
		case <-time.After(settleRetry):
		case <-ctx.Done():
		}
	}
	s.mu.Lock()
	m := c.who.mirror
	s.mu.Unlock()
	if m != nil {
		_ = m.catchUp(ctx, want.Ref())
	}
}

// withoutAlias removes the second name of an instance's default port, which Consul clients would see as another port.
func withoutAlias(ports []catalog.InstancePort) []catalog.InstancePort {
	return slices.DeleteFunc(ports, func(p catalog.InstancePort) bool { return p.Alias })
}

// editOwn changes an existing registration that the caller owns.
func (s *Server) editOwn(c *call, id string, change func(*registration)) error {
	return s.edit(c.Context(), registrationKey(c.namespace(), id), func(r *registration) error {
		if r.ID == "" && len(localsWithID(s, c, id)) > 0 {
			return fail(http.StatusBadRequest, "%q was not registered through this API: change its file, container or job, or use consul maint to drain it", id)
		}
		if r.ID == "" || !c.who.may(catalog.VerbRead, client.KindInstance, r.Definition.Ref()) {
			return unknownService(id)
		}
		if err := c.who.manages(r); err != nil {
			return err
		}
		change(r)
		return nil
	})
}

func (s *Server) deregister(c *call) (any, error) {
	id := c.PathValue("id")
	if s.host.Nomad.has(id) {
		return nil, s.host.Nomad.deregister(c, id)
	}
	if file, ok := findImported(s, c, id); ok {
		return nil, deregisterImported(s, c, file)
	}
	var gone registration
	err := s.editOwn(c, id, func(r *registration) { gone, *r = *r, registration{} })
	if err != nil && failureOf(err).status == http.StatusNotFound {
		return nil, cmp.Or(deregisterUnknown(s, c, id), err)
	}
	if err != nil {
		return nil, err
	}
	if err := recordDeregistration(s, gone, deregistrationScope(c)); err != nil {
		return nil, err
	}
	s.settle(c, gone, false)
	return nil, nil
}

func (s *Server) registerCheck(c *call) (any, error) {
	o, err := c.body()
	if err != nil {
		return nil, err
	}
	check, service := consul.ReadRegisteredCheck(o, o.Text("Name")), o.Text("ServiceID")
	if check.Name == "" {
		o.Fail("Name", "missing: specify the check name")
	}
	if c.query.Set("ns", cmp.Or(o.Text("Namespace"), c.namespace())); o.Err() != nil {
		return nil, fail(http.StatusBadRequest, "Invalid check: %v", o.Err())
	}
	if s.host.Nomad.has(service) {
		return nil, s.host.Nomad.addCheck(c, service, check)
	}
	if service == "" {
		return nil, s.NodeChecks.replace(c, check.ID, check)
	}
	key := registrationKey(c.namespace(), service)
	if r, exists := s.registered()[key]; exists && c.who.manages(&r.registration) == nil {
		if err := takeCheckIDs(s, c, key, check); err != nil {
			return nil, err
		}
	}
	return nil, s.editOwn(c, service, func(r *registration) {
		r.removeCheck(check.ID)
		r.Checks = append(r.Checks, check)
		s.logChanges(c, o, check.ID)
	})
}

func (s *Server) deregisterCheck(c *call) (any, error) {
	id := c.PathValue("id")
	if service := s.host.Nomad.ownerOfCheck(id); service != "" {
		return nil, s.host.Nomad.removeCheck(c, service, id)
	}
	for _, l := range localsForCheck(s, c, id) {
		if l.names[id] != "" {
			return nil, s.editOwn(c, l.service.ID, func(r *registration) { r.removeCheck(id) })
		}
	}
	if _, ok := s.NodeChecks.find(id); ok {
		return nil, s.NodeChecks.replace(c, id)
	}
	return nil, unknownCheck(id)
}

// takeCheckIDs removes checks with the same IDs from the caller's other services in the namespace of the registration key, because
// Consul moves a check to the service that registered it last. admit rejects the IDs of services that the caller doesn't own.
func takeCheckIDs(s *Server, c *call, key string, checks ...consul.Check) error {
	for otherKey, other := range s.registered() {
		if otherKey == key || !slices.ContainsFunc(checks, func(one consul.Check) bool { return other.hasCheck(one.ID) }) ||
			!strings.HasPrefix(key, registrationKey(other.Definition.Ref().Namespace, "")) {
			continue
		}
		if err := s.edit(c.Context(), otherKey, func(r *registration) error {
			for _, one := range checks {
				if r.ID != "" && c.who.manages(r) == nil {
					r.removeCheck(one.ID)
				}
			}
			return nil
		}); err != nil {
			return err
		}
	}
	return nil
}
