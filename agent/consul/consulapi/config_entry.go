package consulapi

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
	"github.com/meshd/meshd/server/client"
)

// putConfig responds to the configuration entry that Nomad's servers write when a gateway job is submitted. Agents configure the gateway
// from the job, so only a link's TLS settings are stored. An error makes "nomad job run" fail with its text.
func putConfig(c *call) (any, error) {
	o, err := c.body()
	if err != nil {
		return nil, err
	}
	var entry struct {
		Kind, Name, Namespace string
		nomad.IngressGateway
		nomad.TerminatingGateway
	}
	var g nomad.Gateway
	switch kind := o.Text("Kind"); kind {
	case api.IngressGateway:
		g.Ingress = &entry.IngressGateway
	case api.TerminatingGateway:
		g.Terminating = &entry.TerminatingGateway
	default:
		return nil, fail(http.StatusNotImplemented, "this is a meshd agent, which accepts only the entries of Nomad's gateway jobs: convert the %q entry with meshctl import consul", kind)
	}
	if err := o.Decode(&entry); err != nil {
		return nil, fail(http.StatusBadRequest, "Request decode failed: %v", err)
	}
	if entry.Name == "" || c.query.Has("cas") {
		return nil, fail(http.StatusBadRequest, "Invalid config entry: specify a Name, and don't use ?cas")
	}
	var unsupported []string
	for _, f := range g.Review() {
		if f.Severity == nomad.Unsupported {
			unsupported = append(unsupported, f.String())
		}
	}
	if g.Ingress != nil && len(unsupported) == 0 {
		unsupported = protocolMismatches(c, g.Ingress, consul.Name(cmp.Or(entry.Namespace, c.namespace()), entry.Name))
	}
	if len(unsupported) > 0 {
		return nil, fail(http.StatusBadRequest, "meshd cannot run gateway %q: %s", entry.Name, strings.Join(unsupported, "; "))
	}
	for _, link := range entry.Services {
		if g.Terminating != nil && link.UsesTLS() {
			if err := storeLink(c, consul.Name(cmp.Or(entry.Namespace, c.namespace()), link.Name), link.SNI); err != nil {
				return nil, err
			}
		}
	}
	return true, nil
}

// protocolMismatches describes the TCP services behind a gateway's HTTP listeners, which Consul rejects too. It skips a service that
// doesn't exist yet or can't be read. The gateway's agent reports those once it runs.
func protocolMismatches(c *call, g *nomad.IngressGateway, name catalog.Name) (all []string) {
	spec, _ := g.Spec(name)
	for _, to := range spec.Services() {
		if !slices.ContainsFunc(spec.Sites, func(s gateway.Site) bool { return s.Service == to.String() && len(s.Hosts) > 0 }) {
			continue
		}
		servers, err := c.who.client()
		if err != nil {
			return all
		}
		var service catalog.Service
		item, err := servers.Get(c.Context(), client.Ref{Kind: client.KindService, Parts: []string{to.Namespace, to.Name}})
		if err != nil || json.Unmarshal(item.Spec, &service) != nil {
			continue
		}
		if port, _ := service.Port(""); port.Protocol.Opaque() {
			all = append(all, fmt.Sprintf("ingress.listener.protocol: %s is not an HTTP service: set the protocol in its service resource, or use a tcp listener", to.Short()))
		}
	}
	return all
}

// storeLink makes the mesh call a service with TLS, with the caller's permissions. It doesn't add the setting to an existing service
// policy, because the next apply of that policy's file would silently remove it again.
func storeLink(c *call, service catalog.Name, serverName string) error {
	servers, err := c.who.client()
	if err != nil {
		return err
	}
	ref := client.Ref{Kind: client.KindServicePolicy, Parts: []string{service.Namespace, service.Name}}
	item, err := servers.Get(c.Context(), ref)
	if client.CodeOf(err) == client.CodeNotFound {
		if err := checkSingleTeam(c, servers, service, serverName); err != nil {
			return err
		}

		spec, _ := json.Marshal(traffic.ServicePolicy{Namespace: service.Namespace, Name: service.Name, TLSOrigination: &catalog.ExternalTLS{ServerName: serverName}}) // strings always encode
		_, err = servers.Put(c.Context(), ref, spec, 0)
		return err
	}
	var policy traffic.ServicePolicy
	if err = cmp.Or(err, json.Unmarshal(item.Spec, &policy)); err != nil {
		return err
	}
	if tls := policy.TLSOrigination; tls == nil || serverName != "" && tls.ServerName != serverName {
		return linkNeedsPolicy(service, "already has a service_policy", serverName)
	}
	return nil
}

// checkSingleTeam returns an error if a link may come from a team that doesn't own the service, because TLS would break a service that
// speaks plaintext. Nomad doesn't say who submitted the job, so it could be any namespace that runs jobs.
func checkSingleTeam(c *call, servers *client.Client, service catalog.Name, serverName string) error {
	instances, err := servers.List(c.Context(), client.KindInstance, client.Selection{})
	if err != nil && client.CodeOf(err) != client.CodePermission { // a token can be limited to the services that may be linked
		return err
	}

	teams := map[string]bool{}

	for _, item := range instances.Items {
		var one catalog.Instance
		if err := json.Unmarshal(item.Spec, &one); err != nil {
			return fmt.Errorf("read instance %s: %w", item.Name, err)
		}

		if one.Tenancy.Namespace != "" || one.Ref() == service {
			teams[cmp.Or(one.Tenancy.Namespace, service.Namespace)] = true
		}
	}

	if len(teams) > 1 {
		return linkNeedsPolicy(service, "may belong to another team, so its owner has to create the service_policy", serverName)
	}

	return nil
}

func linkNeedsPolicy(service catalog.Name, reason, serverName string) error {
	return fail(http.StatusBadRequest,
		"terminating.service.ca_file: %s %s, which must match the link: set tls_origination { server_name = %q } in it",
		service.Short(), reason, serverName)
}

// deleteConfig responds to the removal of a gateway's entry. A link's TLS settings stay, because its callers can still reach the service.
func deleteConfig(*call) (any, error) { return true, nil }
