package kube

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/kube"
)

// translation converts one service's endpoints into instances.
type translation struct {
	cfg     Config
	service kube.Service
	origin  string
}

// name returns the service's name in the mesh. The service's author can't choose the namespace.
func (t translation) name() catalog.Name {
	meta := t.service.Metadata
	return catalog.Name{Namespace: cmp.Or(t.cfg.Namespaces[meta.Namespace], meta.Namespace), Name: cmp.Or(source.AnnotationsOf(meta.Annotations)["service"], meta.Name)}
}

// endpoint is an endpoint of an EndpointSlice, with that slice's ports.
type endpoint struct {
	kube.Endpoint

	ports []kube.ServicePort
}

// terminating, serving and ready treat an unset condition as healthy, as Kubernetes specifies.
func (e endpoint) terminating() bool { return *cmp.Or(e.Conditions.Terminating, new(false)) }

func (e endpoint) serving() bool {
	return *cmp.Or(e.Conditions.Serving, e.Conditions.Ready, new(true))
}

// ready is also true for an endpoint that isn't serving, if the service sets publishNotReadyAddresses.
func (e endpoint) ready() bool { return *cmp.Or(e.Conditions.Ready, new(true)) && !e.terminating() }

// instances returns the service's instances, and the problems that exclude any of them.
func (t translation) instances(parts []kube.EndpointSlice) (all []source.Service, problems []string) {
	if source.AnnotationsOf(t.service.Metadata.Annotations).Off("enable") {
		return nil, nil
	}
	labels, chosen, err := t.labels()
	if err != nil {
		return nil, []string{t.origin + ": " + err.Error()}
	}
	endpoints := t.endpoints(parts)
	if len(endpoints) == 0 && slices.ContainsFunc(parts, func(s kube.EndpointSlice) bool { return s.AddressType == "FQDN" }) {
		return nil, []string{t.origin + ": its endpoints are hostnames: define it in a service file with the external setting"}
	}
	anyReady := slices.ContainsFunc(endpoints, endpoint.ready)
	for _, e := range endpoints {
		s, err := t.instance(e, labels, chosen)
		if err != nil {
			if !slices.Contains(problems, err.Error()) { // most problems apply to all endpoints
				problems = append(problems, err.Error())
			}
			continue
		}
		// As with kube-proxy, terminating endpoints are better than none.
		s.Drain = s.Drain || e.terminating() && anyReady
		all = append(all, s)
	}
	return all, problems
}

// labels returns the annotations and the Kubernetes ports that they select, by label key. Each port's number is replaced
// by that key, which instance resolves per endpoint. Without a port label, only the first port is used, so that
// adding a port in Kubernetes doesn't expose it in the mesh.
func (t translation) labels() (source.Labels, map[string]kube.ServicePort, error) {
	labels, spec := source.AnnotationsOf(t.service.Metadata.Annotations), t.service.Spec
	switch {
	case spec.Type == "ExternalName":
		return nil, nil, errors.New("an ExternalName service has no endpoints: define it in a service file with the external setting")
	case len(spec.Ports) == 0:
		return nil, nil, errors.New("the service has no ports: add one")
	}
	chosen := map[string]kube.ServicePort{}
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		switch group, _, _ := strings.Cut(key, "."); group {
		case "service", "protocol", "default_port", "tags", "meta", "weight", "drain", "enable":
		case "port":
			wanted, _, _ := strings.Cut(labels[key], "/")
			at := slices.IndexFunc(spec.Ports, func(p kube.ServicePort) bool { return p.Name == wanted || strconv.Itoa(p.Port) == wanted })
			if at < 0 {
				return nil, nil, fmt.Errorf("%s%s: the service has no port with the name or number %q", source.Prefix, key, wanted)
			}
			chosen[key] = spec.Ports[at]
		default: // upstreams and checks would run on this host
			return nil, nil, fmt.Errorf("%s%s: unknown service annotation: see docs/guide/kubernetes.md", source.Prefix, key)
		}
	}
	if len(chosen) == 0 {
		chosen["port"] = spec.Ports[0]
	}
	for _, key := range slices.Sorted(maps.Keys(chosen)) {
		_, written, _ := strings.Cut(labels[key], "/")
		if key == "port" {
			written = cmp.Or(written, labels["protocol"])
		}
		p := chosen[key]
		protocol := cmp.Or(source.ProtocolOf(written), protocolOf(p))
		if transport := cmp.Or(p.Protocol, "TCP"); transport == "SCTP" || (transport == "UDP") != (protocol == catalog.ProtocolUDP) {
			return nil, nil, fmt.Errorf("port %d uses %s, which the mesh cannot proxy as %s: choose another port with %sport", p.Port, transport, protocol, source.Prefix)
		}
		if labels[key] = key + "/" + string(protocol); key == "port" {
			labels[key], labels["protocol"] = key, string(protocol)
		}
	}
	return labels, chosen, nil
}

func protocolOf(p kube.ServicePort) catalog.Protocol {
	if p.Protocol == "UDP" {
		return catalog.ProtocolUDP
	}
	return cmp.Or(map[string]catalog.Protocol{
		"http": catalog.ProtocolHTTP, "kubernetes.io/ws": catalog.ProtocolHTTP, "grpc": catalog.ProtocolGRPC,
		"http2": catalog.ProtocolHTTP2, "kubernetes.io/h2c": catalog.ProtocolHTTP2,
	}[strings.ToLower(p.AppProtocol)], catalog.ProtocolTCP)
}

// endpoints returns the endpoints of one address family, so that a dual-stack pod is one instance. An
// endpoint that is moving between slices appears in both, and the better state wins.
func (t translation) endpoints(parts []kube.EndpointSlice) []endpoint {
	for _, family := range slices.Concat([]string{t.cfg.IPFamily}, t.service.Spec.IPFamilies, []string{"IPv4", "IPv6"}) {
		byID := map[string]endpoint{}
		for _, part := range parts {
			for _, one := range part.Endpoints {
				if !strings.EqualFold(part.AddressType, family) || len(one.Addresses) == 0 {
					continue
				}
				e := endpoint{one, part.Ports}
				if other, twice := byID[e.id()]; !twice || e.ready() && !other.ready() || e.ready() == other.ready() && len(e.ports) > len(other.ports) {
					byID[e.id()] = e
				}
			}
		}
		if len(byID) > 0 {
			return slices.Collect(maps.Values(byID))
		}
	}
	return nil
}

// id returns the instance ID. It includes the address, because a StatefulSet pod has the same name as its predecessor.
func (e endpoint) id() string {
	name := e.TargetRef.Name
	if e.TargetRef.Kind != "Pod" || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789.-") != "" {
		name = ""
	}
	return cmp.Or(name[max(0, len(name)-80):], "kubernetes") + ":" + e.Addresses[0]
}

func (t translation) instance(e endpoint, labels source.Labels, chosen map[string]kube.ServicePort) (source.Service, error) {
	// Authors of slices have no privileges on this host or its local link.
	ip, err := netip.ParseAddr(e.Addresses[0])
	if ip = ip.Unmap(); err != nil || !ip.IsGlobalUnicast() || ip.Zone() != "" {
		return source.Service{}, fmt.Errorf("%s: %.63q is not a valid pod address", t.origin, e.Addresses[0])
	}
	numbers := map[string]uint16{} // a named target port may differ from pod to pod
	for _, key := range slices.Sorted(maps.Keys(chosen)) {
		at := slices.IndexFunc(e.ports, func(p kube.ServicePort) bool { return p.Name == chosen[key].Name && p.Port > 0 && p.Port < 1<<16 })
		if at < 0 {
			return source.Service{}, fmt.Errorf("%s: some endpoints are missing port %d: check the service's targetPort", t.origin, chosen[key].Port)
		}
		numbers[key] = uint16(e.ports[at].Port) //nolint:gosec // checked above
	}
	name := t.name()
	d := catalog.Definition{Namespace: name.Namespace, Name: name.Name, ID: e.id(), External: ip.String(), Meta: map[string]string{"kubernetes.node": e.NodeName, "kubernetes.zone": e.Zone}}
	maps.DeleteFunc(d.Meta, func(_, value string) bool { return value == "" })
	s, err := labels.Apply(source.Service{Definition: d, Origin: t.origin}, numbers)
	if err != nil {
		return s, err
	}
	// An endpoint that is not ready is kept as critical, because removing it would close its connections.
	s.Checks = []catalog.CheckState{{Name: "kubernetes", Health: catalog.HealthCritical, Output: "the endpoint is not ready"}}
	if s.Vouched = e.ready() || e.terminating() && e.serving(); !s.Vouched {
		return s, nil
	}
	s.Checks[0].Health, s.Checks[0].Output = catalog.HealthPassing, ""
	for _, p := range s.Definition.WithDefaults().Ports {
		if p.Default && p.Protocol != catalog.ProtocolUDP {
			s.Definition.Checks = []catalog.Check{t.cfg.connects(netip.AddrPortFrom(ip, p.Port).String())}
		}
	}
	return s, nil
}
