package consul

import (
	"cmp"
	"encoding/base64"
	"iter"
	"maps"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// A Namer maps a Consul service name to a mesh name, as Name does.
type Namer func(namespace, service string) catalog.Name

// A Service is a Consul service definition converted for the mesh.
type Service struct {
	// ID, Name and Address are the original values from Consul.
	ID, Name, Address string
	// Destination is the name that the sidecar serves, if it differs from Name. The definition has this name.
	Destination string `json:",omitempty"`
	// Definition has no checks, and a protocol only if the sidecar names one. It is not
	// validated.
	Definition catalog.Definition
	// Datacenters must be applied to the definition's upstreams with Resolve before they are used.
	Datacenters UpstreamDatacenters `json:",omitempty"`
	Checks      []Check
	// Sidecar and Native say how it takes part in Consul's mesh.
	Sidecar, Native bool
}

// A Check is a Consul check definition converted for the mesh.
type Check struct {
	ID, Name, Notes string
	// Status is the initial health status, if one is specified.
	Status catalog.Health
	// DeregisterAfter is how long the check may be critical before its service is removed. 0 means forever.
	DeregisterAfter catalog.Duration
	// Check has no Kind if the mesh can't run it.
	Check catalog.Check

	// DisableRedirects makes a redirect fail an HTTP check. The TLS settings are for a redirect from http to https.
	DisableRedirects bool   `json:",omitempty"`
	TLSServerName    string `json:",omitempty"`
	TLSSkipVerify    bool   `json:",omitempty"`

	// Type is the original type of a registered check that is stored as a TTL check. One of the next three fields is then set.
	Type  string `json:",omitempty"`
	Alias *Alias `json:",omitempty"`
	// Broken is why a check that Consul accepts can never pass.
	Broken string `json:",omitempty"`
	// UDP is the definition of a UDP check.
	UDP *catalog.Check `json:",omitempty"`
}

// ReadService converts a service from an agent configuration file, a registration request or the catalog.
// It never returns a command check.
func ReadService(o Object, name Namer) Service {
	return readService(o, name, ReadCheck, RequestChecks(o))
}

// RequestChecks returns the checks of a registration request, in the order in which Consul numbers them.
func RequestChecks(o Object) []Object { return slices.Concat(o.Objects("Check"), o.Objects("Checks")) }

// ConfiguredChecks is like RequestChecks for an agent's configuration, where Consul numbers the single check last.
func ConfiguredChecks(o Object) []Object {
	return slices.Concat(o.Objects("Checks"), o.Objects("Check"))
}

// CheckIDs yields a service's checks with the IDs that Consul gives them. It omits empty checks.
func CheckIDs(serviceID string, checks []Object) iter.Seq2[string, Object] {
	checks = slices.DeleteFunc(slices.Clone(checks), func(c Object) bool { return !c.Has(c.Keys()...) })

	return func(yield func(string, Object) bool) {
		for i, c := range checks {
			id := "service:" + serviceID
			if len(checks) > 1 {
				id += ":" + strconv.Itoa(i+1)
			}

			if !yield(cmp.Or(c.Text("CheckID"), c.Text("ID"), id), c) {
				return
			}
		}
	}
}

func readService(o Object, name Namer, readCheck func(o Object, id string) Check, checks []Object) Service {
	s := Service{Name: cmp.Or(o.Text("Name"), o.Text("Service")), Address: o.Text("Address")}
	if s.ID = cmp.Or(o.Text("ID"), s.Name); s.Name == "" {
		o.Fail("Name", "missing: specify the service name")
	}
	ref, d := name(o.Text("Namespace"), s.Name), &s.Definition
	*d = catalog.Definition{Name: ref.Name, Port: o.Port("Port"), Meta: o.Map("Meta")}
	if ref.Namespace != catalog.DefaultNamespace {
		d.Namespace = ref.Namespace
	}
	if s.ID != d.Name {
		d.ID = InstanceID(s.ID)
	}
	for _, tag := range o.Texts("Tags") {
		if tag != "" && !slices.Contains(d.Tags, tag) {
			d.Tags = append(d.Tags, tag)
		}
	}
	for _, p := range o.Objects("Ports") {
		d.Port, d.Ports = 0, append(d.Ports, catalog.DefinitionPort{Name: Label(p.Text("Name")), Port: p.Port("Port"), Default: p.Bool("Default")})
	}
	d.Weight = readWeight(o.Object("Weights"))
	s.listenAt(s.Address)
	for id, c := range CheckIDs(s.ID, checks) {
		s.Checks = append(s.Checks, readCheck(c, id))
	}
	connect := o.Object("Connect")
	if sidecar := connect.Object("SidecarService"); sidecar.Exists() {
		sidecar.Skip("Port", "Address", "Check", "Checks") // these describe Envoy, which the host's proxy replaces
		s.ReadSidecar(sidecar, name)
	}
	s.Native = connect.Bool("Native")
	return s
}

// readWeight returns the weight in the mesh for a Weights block.
func readWeight(o Object) int {
	weight := o.Int("Passing")
	if o.Int("Warning") != weight {
		o.Change("Warning", "mesh calls ignore warning weights")
	}
	if weight > catalog.MaxWeight {
		o.Change("Passing", "%d exceeds the maximum weight of %d for mesh calls", weight, catalog.MaxWeight)
	}
	if weight == 1 {
		return 0
	}
	return min(weight, catalog.MaxWeight)
}

// listenAt sets the application's address. Only an external destination can have a host name.
func (s *Service) listenAt(address string) {
	d := &s.Definition
	d.Address, d.External = "", ""
	switch ip, err := netip.ParseAddr(address); {
	case address == "" || address == "localhost" || address == catalog.DefaultAddress || ip.IsUnspecified() || d.Port == 0 && len(d.Ports) == 0:
	case err == nil:
		d.Address = address
	default:
		d.External = strings.TrimSuffix(address, ".")
	}
}

// ReadSidecar applies the definition of the service's sidecar.
func (s *Service) ReadSidecar(sidecar Object, name Namer) {
	d, o := &s.Definition, sidecar.Object("Proxy")
	// In Consul, the sidecar's weight decides the instance's share of mesh calls, and isn't inherited from the service.
	d.Weight = readWeight(sidecar.Object("Weights"))
	s.readDestination(o, name)
	s.Sidecar = true
	o.Skip("DestinationServiceID")
	if len(d.Ports) == 0 {
		d.Port = cmp.Or(o.Port("LocalServicePort"), d.Port)
	}
	s.listenAt(o.Text("LocalServiceAddress"))
	d.Protocol = ReadProtocol(o.Object("Config"))
	for _, one := range o.Objects("Upstreams") {
		if cmp.Or(one.Text("DestinationType"), "service") != "service" || one.Elsewhere("DestinationPartition") {
			one.Drop("", "upstreams to prepared queries and partitions are not supported: no listener is created for %s", one.Text("DestinationName"))
			continue
		}
		if !one.Has("DestinationName") {
			one.Fail("DestinationName", "missing: specify the service to call")
		}
		u := catalog.Upstream{
			Service:   name(cmp.Or(one.Text("DestinationNamespace"), d.Namespace), one.Text("DestinationName")).Short(),
			LocalPort: one.Port("LocalBindPort"), LocalAddress: one.Text("LocalBindAddress"), Port: one.Text("DestinationPort"),
			LocalSocket: one.Text("LocalBindSocketPath"), LocalSocketMode: one.Text("LocalBindSocketMode"),
		}
		if strings.EqualFold(u.LocalAddress, "localhost") {
			u.LocalAddress = ""
		} else if ip, _ := netip.ParseAddr(u.LocalAddress); ip.IsUnspecified() {
			u.LocalAddress = ""
			one.Differ("LocalBindAddress", Difference{
				Kind: "upstream-address", Text: "changed to 127.0.0.1",
				Remedy: "specify one of the host's addresses if other hosts or containers must reach it",
			})
		}
		u.Service = catalog.WithPeer(UpstreamPeer("", one.Text("DestinationPeer"), ""), u.Service)
		s.Datacenters.Add(u, one.Text("Datacenter"))
		ReadUpstreamConfig(one.Object("Config"), &u)
		d.Upstreams = append(d.Upstreams, u)
	}
}

// Elsewhere reads the name of a partition, and reports whether it is not the default one.
func (o Object) Elsewhere(name string) bool { return cmp.Or(o.Text(name), "default") != "default" }

// ReadProtocol reads the field protocol; "" if it is absent.
func ReadProtocol(o Object) catalog.Protocol {
	p := catalog.Protocol(strings.ToLower(o.Text("Protocol")))
	if p != "" && p != catalog.ProtocolTCP && !p.HTTP() {
		o.Fail("Protocol", "invalid protocol %q: must be tcp, http, http2 or grpc", p)
	}
	return p
}

// SetProtocol gives all ports of a definition one protocol.
func SetProtocol(d *catalog.Definition, p catalog.Protocol) {
	if d.Protocol = ""; d.Port != 0 {
		d.Protocol = p
	}
	for i := range d.Ports {
		d.Ports[i].Protocol = p
	}
}

// ReadUpstreamConfig fills the settings that an upstream does not have yet. The limits are Envoy's thresholds, which
// need envoylimits.Convert.
func ReadUpstreamConfig(o Object, u *catalog.Upstream) {
	limits := o.Object("Limits")
	u.Limits.Connections = cmp.Or(u.Limits.Connections, limits.Int("MaxConnections"))
	u.Limits.Pending = cmp.Or(u.Limits.Pending, limits.Int("MaxPendingRequests"))
	u.Limits.Requests = cmp.Or(u.Limits.Requests, limits.Int("MaxConcurrentRequests"))
	connect := time.Duration(o.Int("ConnectTimeoutMs")) * time.Millisecond
	if u.Timeouts.Connect = cmp.Or(u.Timeouts.Connect, catalog.Duration(connect)); connect > time.Second {
		o.Change("ConnectTimeoutMs", "calls keep trying for this long, in attempts of 1s, unless the destination's service_policy sets a shorter timeouts.connect")
	}
	disablesEjection := o.Anew().Object("PassiveHealthCheck").Setting("EnforcingConsecutive5xx").Value() == 0.0
	if o.Has("PassiveHealthCheck") || disablesEjection {
		o.Drop("PassiveHealthCheck", "outlier ejection is on by default; tune it for all callers in the destination's service_policy")
	}
}

// readCheckInfo reads the fields that all kinds of checks have.
func readCheckInfo(o Object, id string) Check {
	c := Check{
		ID: cmp.Or(o.Text("CheckID"), o.Text("ID"), id), Name: o.Text("Name"), Notes: o.Text("Notes"),
		Status: catalog.Health(o.Text("Status")), DeregisterAfter: o.Duration("DeregisterCriticalServiceAfter"),
	}
	c.Check.Name = CheckName(c.ID)
	return c
}

// ReadCheck converts a check. id is the default ID. It never returns a command check.
// An alias check has only its Alias set, and no Kind.
func ReadCheck(o Object, id string) Check {
	o = withoutNegatives(o)
	c := readCheckInfo(o, id)
	kinds := []string{"HTTP", "TCP", "UDP", "GRPC", "H2PING"} // in Consul's order of precedence
	if at := slices.IndexFunc(kinds, func(kind string) bool { return o.Has(kind) }); at >= 0 {
		o = o.Without(kinds[at+1:]...)
	} else if o.Has("AliasNode", "AliasService") && !o.Has("TTL", "Args", "ScriptArgs") {
		c.Alias = &Alias{Node: strings.ToLower(o.Text("AliasNode")), Service: o.Text("AliasService")}
		return c
	}
	k := &c.Check
	k.HTTP, k.TTL = o.Text("HTTP"), o.Duration("TTL")
	readAddresses(o, k)
	switch k.Kind() {
	case "":
		o.Drop("", "check %q: only HTTP, TCP, UDP, gRPC and TTL checks are supported, and script checks from an agent's configuration files", cmp.Or(c.Name, c.ID))
		return c
	case catalog.CheckTTL:
		k.TTL = atLeastASecond(o, "TTL")
		return c
	case catalog.CheckHTTP:
		readRequest(o, k)
		c.DisableRedirects = o.Bool("DisableRedirects")
		c.TLSServerName = o.Text("TLSServerName")
		c.TLSSkipVerify = o.Bool("TLSSkipVerify")
	default:
		if k.TLS = o.Bool(strings.ToUpper(string(k.Kind())) + "UseTLS"); k.TLS {
			k.TLSServerName, k.TLSSkipVerify = o.Text("TLSServerName"), o.Bool("TLSSkipVerify")
		}
	}
	readSchedule(o, k)
	return c
}

// withoutNegatives removes a check's negative thresholds and timeout, which Consul treats as unset.
func withoutNegatives(o Object) Object {
	for _, name := range []string{"SuccessBeforePassing", "FailuresBeforeWarning", "FailuresBeforeCritical"} {
		if o.Integer(name) < 0 {
			o = o.Without(name)
		}
	}
	if o.Duration("Timeout") < 0 {
		o = o.Without("Timeout")
	}
	return o
}

// readSchedule reads the interval, timeout and thresholds of a check that the agent runs.
func readSchedule(o Object, k *catalog.Check) {
	k.Interval, k.Timeout, k.SuccessBeforePassing = atLeastASecond(o, "Interval"), o.Duration("Timeout"), o.Int("SuccessBeforePassing")
	k.FailuresBeforeWarning, k.FailuresBeforeCritical = o.Int("FailuresBeforeWarning"), o.Int("FailuresBeforeCritical")
	k.FailuresBeforeWarning = WarningThreshold(k.FailuresBeforeWarning, k.FailuresBeforeCritical)
}

// WarningThreshold returns a valid failures_before_warning. A check that is already critical never changes to warning.
func WarningThreshold(warning, critical int) int { return min(warning, max(1, critical)) }

// readAddresses reads the host:port of a check. Consul names that field after the kind, as the mesh does.
func readAddresses(o Object, k *catalog.Check) {
	addresses := k.Addresses()
	for _, kind := range slices.Sorted(maps.Keys(addresses)) {
		*addresses[kind] = o.Text(strings.ToUpper(string(kind)))
	}
	k.GRPC, k.GRPCService, _ = strings.Cut(k.GRPC, "/")
	if target := o.Text("H2PING"); target != "" {
		k.TCP, _, _ = strings.Cut(target, "/")
		o.Differ("H2PING", Difference{
			Kind: "h2ping-check", Text: "converted to a tcp check, which passes if the port accepts a connection",
			Remedy: "replace it with an HTTP or gRPC check",
		})
	}
	for _, address := range addresses {
		if strings.HasPrefix(*address, ":") {
			*address = "localhost" + *address
		}
	}
}

func atLeastASecond(o Object, name string) catalog.Duration {
	d := o.Duration(name)
	if d <= 0 || d >= catalog.MinCheckInterval {
		return d
	}

	text := "raised to the minimum of " + catalog.MinCheckInterval.String()
	if name == "TTL" {
		o.Differ(name, Difference{Kind: "check-ttl", Text: text, Remedy: "use at least that value in Consul too"})
	} else { // Consul has the same minimum interval
		o.Change(name, "%s", text)
	}

	return catalog.MinCheckInterval
}

func readRequest(o Object, k *catalog.Check) {
	k.Method, k.Body = strings.ToUpper(o.Text("Method")), o.Text("Body")
	if k.Method != o.Text("Method") {
		o.Differ("Method", Difference{Kind: "check-method", Text: "sent in uppercase", Remedy: "write the method in uppercase"})
	}
	if scheme, rest, _ := strings.Cut(k.HTTP, "://"); strings.HasPrefix(rest, ":") {
		k.HTTP = scheme + "://localhost" + rest
	}
	if strings.HasPrefix(strings.ToLower(k.HTTP), "https:") {
		k.TLSServerName, k.TLSSkipVerify = o.Text("TLSServerName"), o.Bool("TLSSkipVerify")
	}
	header := o.Object("Header")
	for _, name := range header.Keys() {
		if k.Header == nil {
			k.Header = map[string][]string{}
		}
		k.Header[name] = header.Texts(name)
	}
	moveCredentials(k)
}

// moveCredentials turns user and password in the URL of a check into the header that Consul sends
// for them, unless the check has its own.
func moveCredentials(k *catalog.Check) {
	u, err := url.Parse(k.HTTP)
	if err != nil || u.User == nil {
		return
	}
	password, _ := u.User.Password()
	basic := "Basic " + base64.StdEncoding.EncodeToString([]byte(u.User.Username()+":"+password))
	u.User = nil
	k.HTTP, k.Header = u.String(), maps.Collect(maps.All(k.Header))
	for name := range k.Header {
		if strings.EqualFold(name, "Authorization") {
			return
		}
	}
	k.Header["Authorization"] = []string{basic}
}
