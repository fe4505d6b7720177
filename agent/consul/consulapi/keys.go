package consulapi

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/server/client"
)

// authorizeKey returns an error unless the caller may have the private key of a service's current leaf, which may be nil.
func authorizeKey(s *Server, c *call, service catalog.Name, leaf *ca.Leaf) error {
	if err := s.nomadAccess.checkKey(c); err != nil {
		return err
	}

	// Without the servers, a token only gets the key that it already got. That reveals nothing new, and lets Traefik restart.
	err := c.who.confirm(c.Context(), time.Now(), timeout)
	offline := err != nil

	if offline && (errors.Is(err, errToken) || !c.who.hasReceived(leaf)) {
		return err
	}

	request := keyRequest{service: service, workload: c.who.workload(), notOwner: c.who.mayWrite(service), listed: s.cfg.listsClient(service)}
	if err := request.check(s.host.Node, s.host.Services().Snapshot().Services); err != nil {
		return err
	}

	if err := hostAllows(s, service); err != nil || offline {
		return err
	}

	return checkKeyOwner(s, c, service)
}

func (c *caller) hasReceived(leaf *ca.Leaf) bool {
	if leaf == nil {
		return false
	}

	key, _ := c.receivedKeys.Load(leaf.ID())

	return key == ca.KeyOf(leaf.Chain()[0])
}

// listsClient reports whether ConnectClients has the service.
func (c Config) listsClient(service catalog.Name) bool {
	return slices.ContainsFunc(c.ConnectClients, func(text string) bool {
		name, err := catalog.ParseName(text)
		return err == nil && name == service
	})
}

// keyRequest is a token's request for the private key of a service.
type keyRequest struct {
	service  catalog.Name
	workload *client.Workload // nil unless the token is a Nomad workload's
	notOwner error            // nil if the token can write the service
	listed   bool             // in Config.ConnectClients
}

// check decides the request, given all of the host's instances. A service's instances share one key, so registering another instance
// must not unlock an allocation's key.
func (r keyRequest) check(node string, all []source.Service) error {
	instances := slices.DeleteFunc(slices.Clone(all), func(one source.Service) bool { return one.Definition.Ref() != r.service })
	own := slices.ContainsFunc(instances, r.isOwnAllocation)
	openedByFile := slices.ContainsFunc(instances, func(one source.Service) bool { return one.Lasting && isOpen(one) })
	reserved := slices.ContainsFunc(instances, isAllocation) && !openedByFile

	switch {
	case own && (r.listed || r.notOwner == nil): // a task's token owns no service
		return nil
	case r.notOwner != nil:
		return r.notOwner
	case reserved && r.workload != nil:
		return denied("the key of %s on node %s belongs to another allocation", r.service.Short(), node)
	case reserved && !r.listed:
		return denied("%s runs in a Nomad allocation and is not in consul_api.connect_clients, "+
			"so only its own workload token gets its key: see docs/guide/traefik.md", r.service.Short())
	case slices.ContainsFunc(instances, isOpen), r.listed && r.workload == nil && len(instances) > 0:
		return nil
	default:
		return noOpenInstance(r.service, node)
	}
}

func (r keyRequest) isOwnAllocation(instance source.Service) bool {
	return r.workload != nil && strings.HasPrefix(consul.ListedOf(instance.Listing).ID, nomad.ServicePrefix+r.workload.Allocation+"-")
}

func isAllocation(instance source.Service) bool {
	return instance.Tenancy.NomadNamespace != "" || isNomadID(consul.ListedOf(instance.Listing).ID)
}

// isOpen reports whether any process on the host may act as the instance.
func isOpen(instance source.Service) bool {
	return instance.Workload == nil && instance.Network.Name() == ""
}

func noOpenInstance(service catalog.Name, node string) error {
	return denied("%s has no instance on node %s: register one first", service.Short(), node)
}
