package nomad

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// connected is a Connect service while it is translated into an instance. Everything about the instance comes from the job, never from
// Nomad's Consul registration, which any holder of a token for the service could have sent.
type connected struct {
	member
	proxy   *Proxy
	network netns.Namespace
	// ports are the numbers that the tasks listen on, by label.
	ports map[string]uint16
	// extra are further instances that the service needs.
	extra []source.Service
}

func (c *connected) warn(format string, args ...any) {
	c.proxy.Warnings = append(c.proxy.Warnings, fmt.Sprintf(format, args...))
}

// port resolves a port label or a number. It returns 0 if the text is neither.
func (c *connected) port(text string) uint16 {
	number, _ := strconv.Atoi(text)
	return cmp.Or(c.ports[text], portNumber(number))
}

// serviceID returns the ID under which Nomad registers a Connect service, or "" for other services.
func (a allocation) serviceID(s service) string {
	if !s.Proxied() {
		return ""
	}
	return nomad.ServiceID(a.ID, a.TaskGroup, s.Name, s.PortLabel)
}

// addProxies adds the Connect services to report, and the instances of those that Nomad has registered to state. It reports whether any
// is waiting for its network.
func (p placement) addProxies(state *source.State, report *connectReport) (waits bool) {
	if !p.connect.enabled() {
		return false
	}
	for _, s := range p.group().Services {
		if !s.Proxied() {
			continue
		}
		name := p.serviceName(s.Name)
		proxy := Proxy{
			ID: p.serviceID(s), Allocation: p.ID, Service: name, Key: name.String() + "/" + p.short(),
			Origin: fmt.Sprintf("service %s in allocation %s of job %s", name.Name, p.short(), p.job()),
		}
		if _, served := p.registered[proxy.ID]; served {
			waits = p.addProxy(state, &connected{member: p.memberOf(s), proxy: &proxy, ports: p.innerPorts()}) || waits
		}
		for _, warning := range proxy.Warnings {
			p.reportOnce(report, name, warning)
		}
		report.proxies = append(report.proxies, proxy)
	}
	return waits
}

// reportOnce adds a warning about a job, unless another of its allocations already has.
func (p placement) reportOnce(report *connectReport, name catalog.Name, text string) {
	problem := catalog.Problem{
		Code: catalog.ProblemDefinition, Kind: "connect-job", Subject: p.job(), Severity: catalog.SeverityWarning, Service: name.String(),
		Text: fmt.Sprintf("service %s in job %s: %s", name.Name, p.job(), text),
	}
	if !slices.Contains(report.problems, problem) {
		report.problems = append(report.problems, problem)
	}
}

// serviceName returns the mesh's name for a service of this job. As for other jobs, Nomad's ACLs decide who can use a namespace.
func (p placement) serviceName(name string) catalog.Name {
	return consul.Name(cmp.Or(p.cfg.Namespaces[p.Namespace], p.Namespace), name)
}

// memberOf returns a Connect service with its labels, if it has any.
func (p placement) memberOf(s service) member {
	for _, m := range p.members() {
		if p.serviceID(m.service) == p.serviceID(s) {
			m.Checks = s.Checks
			return m
		}
	}
	m := member{service: s, labels: source.Labels{}}
	if p.DeploymentStatus.Canary {
		m.asCanary()
	}
	return m
}

// addProxy adds the instance of a registered Connect service, or records why there is none.
func (p placement) addProxy(state *source.State, c *connected) (waits bool) {
	err := p.review(c)
	if err == nil {
		c.network, err = p.connectNetwork(c)
	}
	if errors.Is(err, netns.ErrGone) {
		err = errors.New("cannot find the allocation's network namespace; for containerized tasks, add their engine to a containers block in agent.hcl")
		if !p.runs(c.member) {
			c.proxy.Waiting = err.Error()
			return p.ClientStatus == "pending"
		}
	}
	var s source.Service
	if err == nil {
		s, err = p.connectService(c)
	}
	if err != nil {
		c.proxy.Refused = strings.TrimPrefix(err.Error(), c.proxy.Origin+": ")
		state.Problems = append(state.Problems, c.proxy.Origin+": "+c.proxy.Refused)
		return false
	}
	state.Services = append(append(state.Services, s), c.extra...)
	return false
}

// review records the settings that behave differently, and returns an error that names the unsupported ones.
func (p placement) review(c *connected) error {
	var unsupported []string
	for _, f := range p.group().ReviewService(c.service, nomad.Target{Datacenter: p.connect.Datacenter}) {
		switch f.Severity {
		case nomad.Unsupported:
			unsupported = append(unsupported, f.String())
		case nomad.Differs:
			c.warn("%s", f)
		case nomad.Needs: // the agent reports it if it is missing
		}
	}
	if own, mapped := p.group().Consul.Namespace, c.proxy.Service.Namespace; own != "" && consul.Label(own) != mapped {
		unsupported = append(unsupported, fmt.Sprintf(
			"consul.namespace: jobs in Nomad namespace %s map to mesh namespace %s, not %s: remove the setting, or change nomad.namespaces in agent.hcl", p.Namespace, mapped, own))
	}
	if len(unsupported) > 0 {
		return errors.New(strings.Join(unsupported, "; "))
	}
	return nil
}

// connectNetwork returns the network that Envoy would run in. For a gateway, that can be the host's.
func (p placement) connectNetwork(c *connected) (network netns.Namespace, err error) {
	if !p.inHost() {
		network, err = p.network(c.member)
	}
	if err == nil && network.Name() == "" && c.Connect.SidecarService != nil {
		err = errors.New(`network.mode: a sidecar's upstreams would be open to the whole host: use "bridge" or a CNI network`)
	}
	return network, err
}

// connectService returns the instance of a Connect service.
func (p placement) connectService(c *connected) (source.Service, error) {
	name := c.proxy.Service
	s := source.Service{
		Origin: c.proxy.Origin, Network: c.network, Drain: p.stopping(c.member) || !p.registered[c.proxy.ID],
		Definition: catalog.Definition{Name: name.Name, Namespace: name.Namespace, ID: p.short()},
		Tenancy:    p.cfg.Tenancy(p.Namespace),
	}
	for _, t := range p.tasks(c.member) {
		s.Cgroups = append(s.Cgroups, p.cgroups(t)...)
	}
	p.describeConnected(c, &s.Definition)
	if sidecar := c.Connect.SidecarService; sidecar != nil {
		if err := p.sidecar(c, sidecar.Proxy, &s); err != nil {
			return s, err
		}
		if err := p.transparent(c, sidecar.Proxy.TransparentProxy, &s); err != nil {
			return s, err
		}
	}
	if err := p.gateway(c, &s); err != nil {
		return s, err
	}
	checks, err := p.connectChecks(c, &s)
	if err != nil {
		return s, err
	}
	labels := expandMap(c.labels, p.labelExpander(c.member, c.ports))
	if len(labels) > 0 {
		if s, err = labels.Apply(s, c.ports); err != nil {
			return s, err
		}
	}
	d := &s.Definition
	if d.Ref() != name {
		return s, fmt.Errorf("%sservice and %[1]snamespace cannot rename a Connect service: remove the label", source.Prefix)
	}
	d.Checks = append(d.Checks, checks...)
	adoptPort(d, p.connect.Declared(name))
	p.listConnected(c, &s)
	var problems []string
	for _, e := range catalog.FieldErrors(d.Validate()) {
		problems = append(problems, e.Field+": "+e.Problem)
	}
	if len(problems) > 0 {
		return s, errors.New(strings.Join(problems, "; "))
	}
	return s, nil
}

// describeConnected sets the instance's tags and metadata. As in Consul, the service's weights don't affect mesh calls.
func (p placement) describeConnected(c *connected, d *catalog.Definition) {
	p.describe(d, c.member)
	maps.DeleteFunc(d.Meta, func(key, _ string) bool { return strings.HasPrefix(key, consul.MetaPrefix) })
	markers := map[string]string{consul.MetaID: c.proxy.ID}
	if c.Name != d.Name {
		markers[consul.MetaName] = c.Name
	}
	d.Meta = consul.FitMeta(markers, d.Meta)
}

// sidecar sets the instance's port, upstreams and exposed paths.
func (p placement) sidecar(c *connected, proxy nomad.Proxy, s *source.Service) error {
	d, label := &s.Definition, c.PortLabel
	if d.Port = cmp.Or(portNumber(proxy.LocalServicePort), c.port(label)); d.Port == 0 && label != "" {
		return fmt.Errorf("service.port: %q is neither a number nor a port label of the group", label)
	}
	config := consul.NewObject(proxy.Config)
	if d.Port != 0 {
		d.Address, d.Protocol = proxy.Address().String(), consul.ReadProtocol(config)
	}
	for _, u := range proxy.Upstreams {
		upstream, err := p.upstream(c, u)
		if err != nil {
			return err
		}
		d.Upstreams = append(d.Upstreams, upstream)
		s.Datacenters.Add(upstream, u.Datacenter) // if the local name is only the default, a peer can take it
		s.EnvoyLimits = s.EnvoyLimits || upstream.Limits != catalog.Limits{}
	}
	for _, path := range proxy.ExposedPaths() {
		exposed := source.ExposedPath{
			ListenerPort: c.port(path.ListenerPort), LocalPort: portNumber(path.LocalPathPort), HTTP2: isHTTP2(path.Protocol),
		}
		if exposed.Path, _, _ = strings.Cut(path.Path, "?"); exposed.ListenerPort == 0 || exposed.LocalPort == 0 {
			return fmt.Errorf("expose.path: %q needs a listener_port of the group and a local_path_port", path.Path)
		}
		s.Exposed = append(s.Exposed, exposed)
	}
	return nil
}

func isHTTP2(protocol string) bool {
	return strings.EqualFold(protocol, "http2") || strings.EqualFold(protocol, "grpc")
}

func (p placement) upstream(c *connected, u nomad.Upstream) (catalog.Upstream, error) {
	to := consul.Name(cmp.Or(u.DestinationNamespace, c.proxy.Service.Namespace), u.DestinationName)
	if !u.Address().IsValid() {
		return catalog.Upstream{}, fmt.Errorf("upstreams.local_bind_address: %q of upstream %s is not an IP address", u.LocalBindAddress, to.Short())
	}
	peer := consul.UpstreamPeer(u.Datacenter, u.DestinationPeer, p.connect.Datacenter)
	upstream := catalog.Upstream{
		Service: catalog.WithPeer(peer, to.String()), LocalPort: portNumber(u.LocalBindPort), LocalAddress: u.Address().String(),
	}
	// Review reports the other keys.
	all := consul.NewObject(u.Config)
	config := consul.NewObject(map[string]any{
		"limits": all.Setting("limits").Value(), "connect_timeout_ms": all.Setting("connect_timeout_ms").Value(),
	})
	consul.ReadUpstreamConfig(config, &upstream)
	if err := config.Err(); err != nil {
		return upstream, fmt.Errorf("upstreams.config of upstream %s: %w", to.Short(), err)
	}
	for _, note := range config.Notes() {
		c.warn("upstreams.config.%s: %s", note.Field, note.Text)
	}
	for _, field := range config.Unread() {
		c.warn("upstreams.config.%s: has no effect", field)
	}
	return upstream, nil
}

// adoptPort gives a single port the name and protocol of the service's default port, as Consul applies service-defaults. A protocol
// in the job takes precedence, and the default is Consul's.
func adoptPort(d *catalog.Definition, declared catalog.Service) {
	if d.Port == 0 {
		return
	}
	usual, known := declared.Port("")
	if !known || usual.Protocol == catalog.ProtocolUDP {
		usual = catalog.ServicePort{Name: catalog.DefaultPort, Protocol: catalog.ProtocolTCP}
	}
	if d.Protocol = cmp.Or(d.Protocol, usual.Protocol); usual.Name != catalog.DefaultPort {
		d.Ports = []catalog.DefinitionPort{{Name: usual.Name, Port: d.Port, Protocol: d.Protocol, Delivery: d.Delivery}}
		d.Port, d.Protocol, d.Delivery = 0, "", catalog.Delivery{}
	}
}
