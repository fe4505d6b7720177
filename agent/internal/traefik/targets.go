// Package traefik lets Traefik's connectAware mode call a host's services. It selects the instances that have opted in, and renews the
// certificates that Traefik expects of them. See agent/consul/DESIGN.md.
package traefik

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/proxy"
)

// Settings are the host's settings that determine its targets.
type Settings struct {
	TrustDomain, Datacenter string
	// ByDefault includes the instances that have no consulcatalog.connect tag.
	ByDefault bool
}

// A Target is a service that Traefik can call on this host.
type Target struct {
	ID        ca.ConsulID
	Instances []source.Service
}

// Targets returns the services that have opted in, sorted by server name, and problems for the ones that it refuses.
func Targets(settings Settings, services []source.Service) (targets []Target, problems []catalog.Problem) {
	byName := map[string][]source.Service{}

	for _, instance := range services {
		if settings.Includes(instance) {
			name := settings.identity(instance).ServerName()
			byName[name] = append(byName[name], instance)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(byName)) {
		instances := byName[name]
		id := settings.identity(instances[0])
		shared := slices.ContainsFunc(instances, func(other source.Service) bool { return other.Definition.Ref() != ServiceOf(id) })

		err := id.Valid()
		if shared || proxy.CheckServerName(name) == nil {
			err = fmt.Errorf("its TLS server name %s can also mean another service", name)
		}

		if err == nil {
			targets = append(targets, Target{ID: id, Instances: instances})
			continue
		}

		for _, instance := range instances {
			problem := Unreachable(instance.Definition.Ref(), "traefik-name", err.Error()+" → rename the service")
			if !slices.Contains(problems, problem) {
				problems = append(problems, problem)
			}
		}
	}

	return targets, problems
}

// ServiceOf returns the mesh's name for an identity.
func ServiceOf(id ca.ConsulID) catalog.Name { return consul.Name(id.Namespace, id.Name) }

// Unreachable returns the problem that Traefik can't call a service. It is a warning, because mesh traffic isn't affected.
func Unreachable(service catalog.Name, kind catalog.ProblemKind, cause string) catalog.Problem {
	return catalog.Problem{
		Code: catalog.ProblemPlan, Kind: kind, Severity: catalog.SeverityWarning, Service: service.String(),
		Text: fmt.Sprintf("Traefik cannot call %s: %s", service.Short(), cause),
	}
}

// Serving returns the instances that should get new connections, because Traefik can only choose the host. If none is healthy, they
// keep serving until Traefik notices.
func (t Target) Serving(healthy func(source.Service) bool) []source.Service {
	// A canary that has its own routers must not get the other instances' traffic, even if they are unhealthy.
	instances := prefer(t.Instances, func(instance source.Service) bool {
		enabled, _ := option(instance, "enable")
		canary, _ := option(instance, "consulcatalog.canary")

		return enabled && !canary
	})

	return prefer(instances, healthy)
}

// prefer returns the instances that match, or all of them if none does.
func prefer(all []source.Service, match func(source.Service) bool) []source.Service {
	matching := slices.DeleteFunc(slices.Clone(all), func(instance source.Service) bool { return !match(instance) })
	if len(matching) == 0 {
		return all
	}

	return matching
}

// Includes reports whether an instance has opted in, and has a port that Traefik can call.
func (s Settings) Includes(instance source.Service) bool {
	connect, tagged := option(instance, "consulcatalog.connect")
	if !connect && (tagged || !s.ByDefault) {
		return false
	}

	port, hasPort := instance.Definition.Service().Port("")

	// The catalog lists a Connect-native application's own port, rather than the proxy's.
	return hasPort && port.Protocol != catalog.ProtocolUDP && !instance.Egress && !consul.ListedOf(instance.Listing).Native
}

// identity returns the identity that Traefik derives from the instance's entry in the Consul API.
func (s Settings) identity(instance source.Service) ca.ConsulID {
	service := instance.Definition.Ref()
	id := ca.ConsulID{TrustDomain: s.TrustDomain, Namespace: service.Namespace, Datacenter: s.Datacenter, Name: service.Name}

	for _, spelling := range []string{instance.Definition.Meta[consul.MetaName], consul.ListedOf(instance.Listing).Name} {
		if spelling != "" && consul.Label(spelling) == service.Name {
			id.Name = spelling
		}
	}

	return id
}

// option reads the boolean tag PREFIX.name. Each Traefik can have its own prefix, and the value is true if it is true for any.
func option(instance source.Service, name string) (value, found bool) {
	for _, tag := range tagsOf(instance) {
		key, text, _ := strings.Cut(tag, "=")
		if !strings.HasSuffix(strings.ToLower(strings.TrimSpace(key)), "."+name) {
			continue
		}

		on, _ := strconv.ParseBool(strings.TrimSpace(text)) // anything else is false
		value, found = value || on, true
	}

	return value, found
}

// tagsOf returns the tags that Traefik reads for the instance.
func tagsOf(instance source.Service) []string {
	sidecar := consul.ListedOf(instance.Listing).SidecarTags
	if len(sidecar) > 0 {
		return sidecar
	}

	return catalog.Instance{Tags: instance.Definition.Tags, Listing: instance.Listing}.ListedTags()
}
