package consul

import (
	"maps"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/netguard"
)

// ReportedTTL is the TTL of a check whose status the agent reports itself.
const ReportedTTL = 24 * time.Hour

// An Alias is the target of an alias check. An empty Node is the agent's own, and an empty Service means the node itself.
type Alias struct{ Node, Service string }

// Runs returns the check that the agent runs.
func (c Check) Runs() catalog.Check {
	if c.UDP != nil {
		return *c.UDP
	}
	return WithUserAgent(c.Check)
}

// userAgent is what Consul's HTTP checks send. Applications use it to exempt them from logins and rate limits.
const userAgent = "Consul Health Check"

// WithUserAgent returns a check that sends Consul's User-Agent header, if it is an HTTP check without one of its own.
func WithUserAgent(k catalog.Check) catalog.Check {
	for name := range k.Header {
		if strings.EqualFold(name, "User-Agent") {
			return k
		}
	}

	if k.HTTP != "" {
		k.Header = maps.Collect(maps.All(k.Header))
		k.Header["User-Agent"] = []string{userAgent}
	}

	return k
}

// Listed returns the check as it was registered.
func (c Check) Listed() ListedCheck {
	listed := ListedCheck{ID: c.ID, Name: c.Name, Notes: c.Notes, Type: c.Type}
	if listed.Type == "" {
		listed.Type = string(c.Check.Kind())
	}
	return listed
}

// ReadRegisteredService is like ReadService for a request to the HTTP API, where it accepts whatever Consul does. If the mesh cannot
// connect to the service's address or port, the definition has no ports.
func ReadRegisteredService(o Object, name Namer) Service {
	if port := o.Integer("Port"); port < 0 || port > 65535 {
		o.Change("Port", "is not a valid port, so the service cannot be called through the mesh")
		o = o.Without("Port")
	}
	s := readService(o, name, ReadRegisteredCheck, RequestChecks(o))
	d := &s.Definition
	if strings.Trim(d.ID, ".") == "" && d.ID != "" {
		d.ID = Distinct("id", s.ID)
	}
	if strings.HasPrefix(d.External, "[") {
		s.listenAt(strings.Trim(d.External, "[]"))
	}
	if Forbidden(s.Address) || Forbidden(d.Address) {
		o.Fail("Address", "must not be a link-local address: specify the application's own address")
	}
	if (catalog.Definition{Name: "x", Port: 1, Address: d.Address, External: d.External}).Validate() != nil {
		o.Change("Address", "is neither a hostname nor a unicast address, so the service cannot be called through the mesh")
		d.Address, d.External, d.Port, d.Ports = "", "", 0, nil
	}
	sidecar := o.Object("Connect").Object("SidecarService")
	rejectEnvoySettings(sidecar.Object("Proxy"))

	// Any check but one of the application could depend on Envoy, which can have the same port on another address.
	for n, c := range ConfiguredChecks(sidecar) {
		if port := CheckedPort(c); port != 0 && port == d.Port && int(port) != sidecar.Integer("Port") {
			s.Checks = append(s.Checks, ReadRegisteredCheck(c, SidecarCheckID(s.ID, n)))
		}
	}

	s.Checks = UniqueChecks(s.Checks)
	return s
}

// UniqueChecks keeps only the last check with each ID, as Consul does. It modifies checks.
func UniqueChecks(checks []Check) []Check {
	remaining := map[string]int{}
	for _, c := range checks {
		remaining[c.ID]++
	}
	return slices.DeleteFunc(checks, func(c Check) bool {
		remaining[c.ID]--
		return remaining[c.ID] > 0
	})
}

// Forbidden reports whether host is a link-local address or belongs to a cloud's metadata service.
func Forbidden(host string) bool {
	ip, err := netip.ParseAddr(strings.Trim(host, "[]"))
	return err == nil && netguard.Restricted(ip) && !ip.IsMulticast()
}

// ReadRegisteredCheck is like ReadCheck for a request to the HTTP API, where it accepts whatever Consul does, except for script checks
// and link-local targets. The result may exceed the upper limits of catalog.Check.Validate, which the check runner doesn't depend on.
func ReadRegisteredCheck(o Object, id string) Check {
	c := ReadCheck(o, id)
	if c.Alias != nil {
		return c.asTTL("alias")
	}
	k := c.Check
	switch problems := catalog.FieldErrors(withinLimits(k).Validate()); {
	case k.Kind() == "":
		o.Fail("", "set one of HTTP, TCP, UDP, GRPC, H2PING, TTL, AliasService or AliasNode; script checks are allowed only as command checks in service files")
	case k.TTL < 0 || k.TTL == 0 && k.Interval <= 0:
		o.Fail("", "set Interval, or TTL for a TTL check, to a positive duration such as \"10s\"")
	case c.Forbidden():
		o.Fail("", "checks are not allowed to connect to link-local addresses: use the instance's own address")
	case len(problems) > 0: // the problem's text isn't used, because it can quote a secret
		c.Broken = "the check cannot run, because its definition is invalid: fix " + problems[0].Field
		o.Change("", "%s", c.Broken)
		return c.asTTL(string(k.Kind()))
	case k.Kind() == catalog.CheckUDP:
		c.UDP = &k
		return c.asTTL(string(k.Kind()))
	}
	return c
}

// Forbidden reports whether the check's target is an address that checks must not connect to.
func (c Check) Forbidden() bool { return Forbidden(targetHost(c.Check)) }

// asTTL turns the check into a TTL check, and records its original type.
func (c Check) asTTL(original string) Check {
	c.Type, c.Check = original, catalog.Check{Name: c.Check.Name, TTL: catalog.Duration(ReportedTTL)}
	return c
}

// withinLimits resets the values that only service files limit.
func withinLimits(k catalog.Check) catalog.Check {
	k.Interval, k.TTL = min(k.Interval, catalog.MinCheckInterval), min(k.TTL, catalog.MinCheckInterval)
	k.Timeout, k.Body, k.SuccessBeforePassing, k.FailuresBeforeWarning, k.FailuresBeforeCritical = 0, "", 0, 0, 0
	return k
}

// targetHost returns the host that a check connects to, or "" if it is malformed.
func targetHost(k catalog.Check) string {
	if address := k.Addresses()[k.Kind()]; address != nil {
		host, _, _ := net.SplitHostPort(*address)
		return host
	}
	if u, err := url.Parse(k.HTTP); err == nil {
		return u.Hostname()
	}
	return ""
}
