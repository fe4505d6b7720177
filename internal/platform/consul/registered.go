package consul

import (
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
	return c.Check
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
	s := readService(o, name, ReadRegisteredCheck)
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
	remaining := map[string]int{}
	for _, c := range s.Checks {
		remaining[c.ID]++
	}
	s.Checks = slices.DeleteFunc(s.Checks, func(c Check) bool { // the last check with an ID wins
		remaining[c.ID]--
		return remaining[c.ID] > 0
	})
	return s
}

// Forbidden reports whether host is a link-local address or belongs to a cloud's metadata service.
func Forbidden(host string) bool {
	ip, err := netip.ParseAddr(strings.Trim(host, "[]"))
	return err == nil && netguard.Restricted(ip) && !ip.IsMulticast()
}

// ReadRegisteredCheck is like ReadCheck for a request to the HTTP API, where it accepts whatever Consul does, except for script checks
// and link-local targets. The result may exceed the upper limits of catalog.Check.Validate, which the check runner doesn't depend on.
func ReadRegisteredCheck(o Object, id string) Check {
	for _, name := range []string{"SuccessBeforePassing", "FailuresBeforeWarning", "FailuresBeforeCritical"} {
		if o.Integer(name) < 0 {
			o = o.Without(name)
		}
	}
	if o.Duration("Timeout") < 0 {
		o = o.Without("Timeout")
	}
	kinds := []string{"HTTP", "TCP", "UDP", "GRPC", "H2PING"} // in Consul's order of precedence
	if at := slices.IndexFunc(kinds, func(kind string) bool { return o.Has(kind) }); at >= 0 {
		o = o.Without(kinds[at+1:]...)
	} else if o.Has("AliasNode", "AliasService") && !o.Has("TTL", "Args", "ScriptArgs") {
		c := readCheckInfo(o, id)
		c.Alias = &Alias{Node: strings.ToLower(o.Text("AliasNode")), Service: o.Text("AliasService")}
		return c.asTTL("alias")
	}
	c := ReadCheck(o, id)
	k := c.Check
	switch problems := catalog.FieldErrors(withinLimits(k).Validate()); {
	case k.Kind() == "":
		o.Fail("", "set one of HTTP, TCP, UDP, GRPC, H2PING, TTL, AliasService or AliasNode; script checks are allowed only as command checks in service files")
	case k.TTL < 0 || k.TTL == 0 && k.Interval <= 0:
		o.Fail("", "set Interval, or TTL for a TTL check, to a positive duration such as \"10s\"")
	case Forbidden(targetHost(k)):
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
