package source

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Prefix marks the labels, tags and metadata that are meant for the mesh.
const Prefix = "mesh."

// checkInterval is short, because a new instance waits for its first check.
const checkInterval = catalog.Duration(2 * time.Second)

// Labels are a workload's container labels, with Prefix removed. Their author may have no privileges
// on the host, so unlike a service file they cannot refer to a file or another host.
type Labels map[string]string

// LabelsOf extracts the mesh's labels from the maps. Later maps take precedence.
func LabelsOf(all ...map[string]string) Labels {
	l := Labels{}
	for _, one := range all {
		for key, value := range one {
			if key, ok := strings.CutPrefix(strings.TrimSpace(key), Prefix); ok {
				l[key] = strings.TrimSpace(value)
			}
		}
	}
	return l
}

// Off reports whether a boolean label is present and false.
func (l Labels) Off(key string) bool {
	on, err := strconv.ParseBool(l[key])
	return err == nil && !on
}

// ProtocolOf returns the protocol that a label names, in any letter case.
func ProtocolOf(text string) catalog.Protocol { return catalog.Protocol(strings.ToLower(text)) }

// Wanted reports whether the workload has opted in to the mesh.
func (l Labels) Wanted() bool { return len(l) > 0 && !l.Off("enable") }

// Apply applies the labels to what the platform knows about a service, and validates the result. ports maps the
// platform's port names to numbers. The error lists all problems on one line, each with its label.
func (l Labels) Apply(s Service, ports map[string]uint16) (Service, error) {
	r := &reader{Service: s, ports: ports, labels: map[string]string{"name": "service"}}
	d := &r.Definition
	d.Meta = maps.Collect(maps.All(d.Meta))
	for _, key := range slices.Sorted(maps.Keys(l)) {
		r.key = key
		r.read(l[key])
	}
	r.defaultPort(l["default_port"])
	r.callerAddress(l)
	r.finishCheck(l)
	if l.Off("check.platform") {
		r.Checks = nil
	}
	if l.Off("metrics") {
		d.Metrics = nil
	}
	if len(r.problems) == 0 {
		for _, e := range catalog.FieldErrors(d.Validate()) {
			field, _, _ := strings.Cut(e.Field, ".")
			r.key = cmp.Or(r.labels[field], strings.Replace(e.Field, "checks[0]", "check", 1))
			for field, label := range r.labels {
				e.Problem = strings.ReplaceAll(e.Problem, field, Prefix+label)
			}
			r.fail("%s", e.Problem)
		}
	}
	if len(r.problems) > 0 {
		return Service{}, errors.New(s.Origin + ": " + strings.Join(r.problems, "; "))
	}
	return r.Service, nil
}

type reader struct {
	Service
	ports    map[string]uint16
	check    catalog.Check
	labels   map[string]string // by the field that they set
	key      string            // the label that is being read
	problems []string
}

func (r *reader) fail(format string, args ...any) {
	r.problems = append(r.problems, Prefix+r.key+": "+fmt.Sprintf(format, args...))
}

func (r *reader) read(value string) {
	d := &r.Definition
	later := func() {} // handled once all ports are known
	table := map[string]func(){
		"enable":             func() { r.flag(value) },
		"service":            func() { d.Name = value },
		"namespace":          func() { d.Namespace = value },
		"port":               func() { d.Port = r.port(value) },
		"protocol":           func() { d.Protocol = ProtocolOf(value) },
		"default_port":       later,
		"address":            func() { d.Address = r.loopback(value) },
		"forward_proxy":      func() { d.ForwardProxy = &catalog.ForwardProxy{Port: r.port(value)} },
		"egress_ports":       func() { d.EgressPorts = r.portList(value) },
		"weight":             func() { d.Weight = r.number(value) },
		"protect":            func() { d.Protect = r.flag(value) },
		"permissive":         func() { d.Permissive = r.time(value) },
		"drain":              func() { r.Drain = r.flag(value) || r.Drain },
		"tags":               func() { d.Tags = strings.Fields(strings.ReplaceAll(value, ",", " ")) },
		"check.http":         later,
		"check.https":        later,
		"check.port":         later,
		"check.grpc_service": func() { r.check.GRPCService = value },
		"check.role":         func() { r.check.Role = r.required(value) },
		"check.tls":          func() { r.check.TLS = r.flag(value) },
		"check.interval":     func() { r.check.Interval = r.duration(value) },
		"check.timeout":      func() { r.check.Timeout = r.duration(value) },
		"check.failures":     func() { r.check.FailuresBeforeCritical = r.number(value) },
		"check.platform":     func() { r.flag(value) },
		"metrics":            func() { r.flag(value); r.metrics() },
		"metrics.path":       func() { r.metrics().Path = value },
		"metrics.port":       func() { r.metrics().Port = r.port(value) },
	}
	table["preserve_caller_address"], table["proxy_protocol"], table["ingress_from_localhost"] = later, later, later
	for kind := range r.check.Addresses() {
		table["check."+string(kind)] = func() { r.flag(value) }
	}
	switch group, name, _ := strings.Cut(r.key, "."); {
	case table[r.key] != nil:
		table[r.key]()
	case r.key == "check.command":
		r.fail("command checks are allowed only in service files that are owned by root: use the container's HEALTHCHECK instead")
	case group == "meta":
		d.Meta[name] = value
	case group == "port":
		number, protocol, _ := strings.Cut(value, "/")
		r.labels[fmt.Sprintf("ports[%d]", len(d.Ports))] = r.key
		d.Ports = append(d.Ports, catalog.DefinitionPort{Name: name, Port: r.port(number), Protocol: ProtocolOf(protocol)})
	case group == "upstream" && name != "":
		r.labels[fmt.Sprintf("upstreams[%d]", len(d.Upstreams))] = r.key
		d.Upstreams = append(d.Upstreams, r.upstream(name, value))
	case strings.HasPrefix(group, "upstream"):
		r.fail("unknown label: use one label per upstream, such as %supstream.api=9191", Prefix)
	default:
		known := append(slices.Sorted(maps.Keys(table)), "meta."+name, "port."+name, "upstream."+name)
		if near := catalog.Closest(r.key, known); near != "" {
			r.fail("unknown label; did you mean %s%s?", Prefix, near)
		} else {
			r.fail("unknown label: see docs/reference/labels.md")
		}
	}
}

// upstream parses the label upstream.NAME, where NAME is SERVICE[.PORT], optionally followed by .subset.SUBSET or .instance.INSTANCE.
func (r *reader) upstream(name, value string) catalog.Upstream {
	number, protocol, _ := strings.Cut(value, "/")
	u := catalog.Upstream{Protocol: ProtocolOf(protocol), LocalPort: r.port(number)}
	u.Service, u.Port, _ = strings.Cut(name, ".")
	selects := func(text string) bool {
		switch kind, selected, complete := strings.Cut(text, "."); {
		case complete && kind == "subset":
			u.Subset = r.required(selected)
		case complete && kind == "instance":
			u.Instance = r.required(selected)
		default:
			return false
		}
		return true
	}
	if port, rest, _ := strings.Cut(u.Port, "."); selects(rest) {
		u.Port = port
	} else if selects(u.Port) {
		u.Port = ""
	}
	return u
}

// required rejects an empty name, which usually comes from an unset variable, and would be the same as omitting it.
func (r *reader) required(name string) string {
	if name == "" {
		r.fail("the name is empty: specify one, or remove the label")
	}
	return name
}

func (r *reader) portList(value string) (all []uint16) {
	for number := range strings.SplitSeq(value, ",") {
		all = append(all, r.port(strings.TrimSpace(number)))
	}
	return all
}

func (r *reader) time(value string) time.Time {
	t, err := time.Parse(time.RFC3339, value)
	if err != nil {
		r.fail("invalid time %q: expected a timestamp such as 2030-01-31T18:00:00Z", value)
	}
	return t.UTC()
}

func (r *reader) metrics() *catalog.AppMetrics {
	r.Definition.Metrics = cmp.Or(r.Definition.Metrics, &catalog.AppMetrics{})
	return r.Definition.Metrics
}

func (r *reader) defaultPort(name string) {
	r.key = "default_port"
	ports := r.Definition.Ports
	if i := slices.IndexFunc(ports, func(p catalog.DefinitionPort) bool { return p.Name == name }); i >= 0 {
		ports[i].Default = true
	} else if name != "" {
		r.fail("label %sport.%s is not set", Prefix, name)
	} else if len(ports) > 1 {
		r.fail("missing: specify the default port for callers that do not name one, such as %q", ports[0].Name)
	}
}

// finishCheck points the check at the application.
func (r *reader) finishCheck(l Labels) {
	c, kinds := r.check, []string{"http", "https"}
	addresses := c.Addresses()
	for _, kind := range slices.Sorted(maps.Keys(addresses)) {
		kinds = append(kinds, string(kind))
	}
	kinds = slices.DeleteFunc(kinds, func(kind string) bool { return l["check."+kind] == "" || l.Off("check."+kind) })
	if len(kinds) == 0 {
		if r.key = "check.grpc_service"; c.GRPCService != "" && l["check.grpc"] == "" {
			r.fail("has no effect without %scheck.grpc=true: add that label", Prefix)
		}
		if r.key = "check.role"; c.Role != "" {
			r.fail("has no effect without a check: add one, such as %scheck.http=/primary", Prefix)
		}
		return
	}
	d, port := r.Definition.WithDefaults(), uint16(0)
	for _, p := range d.Ports {
		if p.Default {
			port = p.Port
		}
	}
	if r.key = "check.port"; l[r.key] != "" {
		port = r.port(l[r.key])
	}
	target := net.JoinHostPort(d.Address, strconv.Itoa(int(port)))
	c.Name, c.Interval = kinds[0], cmp.Or(c.Interval, checkInterval)
	switch r.key = "check." + c.Name; {
	case len(kinds) > 1:
		r.fail("cannot be combined with %scheck.%s: remove one of them", Prefix, kinds[1])
	case port == 0:
		r.fail("no port to check: add %sport or %scheck.port", Prefix, Prefix)
	case addresses[catalog.CheckKind(c.Name)] != nil:
		*addresses[catalog.CheckKind(c.Name)], c.TLSSkipVerify = target, c.TLS // as for https, below
	case !strings.HasPrefix(l[r.key], "/"):
		r.fail("invalid value %q: expected only a path, such as /healthz", l[r.key])
	default:
		// Skip verification: certificates aren't issued for loopback addresses, and the request stays on the host.
		c.HTTP, c.TLSSkipVerify = c.Name+"://"+target+l[r.key], c.Name == "https"
	}
	r.Definition.Checks = []catalog.Check{c}
}

func (r *reader) port(value string) uint16 {
	if port := r.ports[value]; port != 0 {
		return port
	}
	port, err := strconv.ParseUint(value, 10, 16)
	if err != nil || port == 0 {
		r.fail("invalid port %q: expected %s", value, strings.Join(append([]string{"a number from 1 to 65535"}, slices.Sorted(maps.Keys(r.ports))...), " or "))
	}
	return uint16(port)
}

func (r *reader) loopback(value string) string {
	if ip, err := netip.ParseAddr(value); err != nil || !ip.IsLoopback() || ip.Zone() != "" {
		r.fail("invalid address %q: must be a loopback address, such as 127.0.0.1 or ::1", value)
	}
	return value
}

func (r *reader) flag(value string) bool {
	on, err := strconv.ParseBool(value)
	if err != nil {
		r.fail("invalid value %q: must be true or false", value)
	}
	return on
}

func (r *reader) number(value string) int {
	n, err := strconv.Atoi(value)
	if err != nil || n < 1 {
		r.fail("invalid value %q: must be a positive integer", value)
	}
	return n
}

func (r *reader) duration(value string) catalog.Duration {
	d, err := catalog.ParseDuration(value)
	if err != nil {
		r.fail("%v", err)
	}
	return catalog.Duration(d)
}
