package consulimport

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// hostChecks is what a host's documents say about checks, apart from their definitions.
type hostChecks struct {
	// agentTLS is enable_agent_tls_for_checks, and caFile is the agent's CA.
	agentTLS bool
	caFile   string
}

func (h *hostChecks) read(d document) {
	h.agentTLS = d.Bool("enable_agent_tls_for_checks") || h.agentTLS

	config := d.Anew() // the CA's other uses aren't translated
	tls := config.Object("tls")
	h.caFile = cmp.Or(
		tls.Object("internal_rpc").Text("ca_file"), tls.Object("defaults").Text("ca_file"), config.Text("ca_file"), h.caFile,
	)
}

// knowsChecks reports whether the input has the definitions of all of an instance's checks.
func (h *host) knowsChecks(i *instance) bool {
	switch {
	case i.from.Has("Kind"): // only its sidecar is defined
		return false
	case h.live != nil:
		return len(h.live.missing(i.ID))+len(h.live.missing("")) == 0
	default:
		return !i.from.Has("Service") // a saved API response
	}
}

// A checkSet is the converted checks of an instance or a node.
type checkSet struct {
	checks []catalog.Check
	// incomplete is set if Consul has a check that isn't among them.
	incomplete bool
}

// importChecks adds the checks to the definitions of a host's instances. byID has the instances by their Consul IDs.
func (h *host) importChecks(byID map[string]*instance) {
	node := h.readStandaloneChecks(byID)
	h.nodeChecks = node.checks

	own := map[*instance]checkSet{}
	for _, i := range h.instances {
		i.readSidecarChecks(i.from.Object("Connect").Object("SidecarService"))
		i.Checks = consul.UniqueChecks(i.Checks)
		own[i] = h.ownChecks(i)
	}

	for _, i := range h.instances {
		d := &i.Definition
		aliased := h.aliasedChecks(i, byID, own)
		d.Checks = slices.Concat(own[i].checks, aliased.checks)

		// If a check is missing, the mesh's port check may be all that keeps a dead instance out of DNS.
		d.ConsulHealth = !own[i].incomplete && !aliased.incomplete && !node.incomplete
	}
}

// readStandaloneChecks gives the checks outside service blocks to their instances. It returns the node checks.
func (h *host) readStandaloneChecks(byID map[string]*instance) (node checkSet) {
	for _, o := range h.checks {
		name, service := cmp.Or(o.Text("Name"), o.Text("ID")), o.Text("ServiceID")
		if service != "" && byID[service] == nil {
			o.Drop("", "check %q applies to no imported service on its host", name)
			continue
		}

		c := consul.ReadConfiguredCheck(o, name)
		if service != "" {
			byID[service].Checks = append(byID[service].Checks, c)
			continue
		}

		if c.Alias != nil {
			o.Drop("", "check %q: a node check can't be an alias: register it through the Consul API", name)
		}

		converted, ok := h.checkSettings.convert(c, o, "")
		if !ok {
			node.incomplete = true
			continue
		}

		if consul.IsCheckName(c.ID) {
			converted.Name = c.ID
		} else {
			o.Change("", "check %q is listed as %q", c.ID, converted.Name)
		}

		node.checks = append(node.checks, converted)
	}

	return node
}

// ownChecks converts an instance's checks other than aliases.
func (h *host) ownChecks(i *instance) checkSet {
	set := checkSet{incomplete: !h.knowsChecks(i)}
	if set.incomplete && h.live == nil && !i.from.Has("Kind") {
		i.from.Differ("", consul.Difference{
			Kind: "unknown-checks", Value: i.ID,
			Text:   "a saved API response has no health checks, so the instance could get calls while it is unhealthy",
			Remedy: "import the service's definition instead",
		})
	}

	for _, c := range i.Checks {
		if c.DeregisterAfter != 0 {
			i.from.Differ("Checks", consul.Difference{
				// One name covers all instances of the service, whose IDs often change with each deployment.
				Kind: "check-deregistration", Subject: i.Definition.Ref().Short(), Value: c.DeregisterAfter,
				Text:   fmt.Sprintf("check %q never deregisters its service, which gets calls again if it recovers", c.ID),
				Remedy: "delete the service file when the instance is gone, or register the service through the Consul API",
			})
		}

		converted, ok := h.checkSettings.convert(c, i.from, "Checks")
		if !ok {
			set.incomplete = set.incomplete || c.Alias == nil
			continue
		}

		if converted.Name != c.ID {
			i.from.Change("Checks", "check %q is listed as %q", c.ID, converted.Name)
		}

		set.checks = append(set.checks, converted)
	}

	return set
}

// aliasedChecks returns copies of the checks that an instance's aliases follow.
func (h *host) aliasedChecks(i *instance, byID map[string]*instance, own map[*instance]checkSet) (set checkSet) {
	cannotCopy := func(c consul.Check) bool { return c.Alias != nil || c.Check.TTL != 0 }

	for _, c := range i.Checks {
		if c.Alias == nil {
			continue
		}

		local := c.Alias.Node == "" || strings.EqualFold(c.Alias.Node, h.name)
		if local && c.Alias.Service == "" {
			continue // every instance gets the node's checks
		}

		target := byID[c.Alias.Service]
		if !local || target == nil || own[target].incomplete || slices.ContainsFunc(target.Checks, cannotCopy) {
			set.incomplete = true
			dropCheck(i.from, "Checks", c, "an alias is imported only if its target is on the same host, "+
				"and has no TTL, alias or dropped checks: register the service through the Consul API")

			continue
		}

		for _, copied := range own[target].checks {
			copied.Name = consul.CheckName(c.ID + ":" + copied.Name)
			set.checks = append(set.checks, copied)
		}

		i.from.Differ("Checks", consul.Difference{
			Kind: "alias-check", Value: []string{c.ID, target.ID},
			Text: fmt.Sprintf("alias check %q runs copies of the checks of %q, "+
				"so it doesn't follow that instance's maintenance or removal", c.ID, target.ID),
			Remedy: "register the service through the Consul API",
		})
	}

	return set
}

// dropCheck reports a dropped check. Dropping the field that it is in would hide the unread settings of other checks.
func dropCheck(o consul.Object, field string, c consul.Check, reason string) {
	o.Drop(strings.TrimSpace(field+" "+c.ID), "%s", reason)
}

// convert returns a valid check for a service file, and reports its differences from Consul at a field of o.
func (h *hostChecks) convert(c consul.Check, o consul.Object, field string) (_ catalog.Check, ok bool) {
	k := c.Check
	if k.Kind() == "" {
		return k, false // an alias, or already reported
	}

	if c.Forbidden() {
		dropCheck(o, field, c, "checks are not allowed to connect to link-local or cloud metadata addresses")
		return k, false
	}

	differ := func(kind, text, remedy string) {
		o.Differ(field, consul.Difference{Kind: kind, Value: c, Text: fmt.Sprintf("check %q %s", c.ID, text), Remedy: remedy})
	}

	if c.Status.Usable() {
		k.InitialStatus = c.Status
	}

	k = consul.WithUserAgent(k)

	if k.HTTP != "" && !c.DisableRedirects {
		k.FollowRedirects = true
		k.TLSServerName = c.TLSServerName
		k.TLSSkipVerify = c.TLSSkipVerify
	}

	if h.agentTLS && (k.TLS || strings.HasPrefix(k.HTTP, "https:")) {
		differ("check-tls", "doesn't present the Consul agent's certificate, and trusts its CA only if ca_file is an absolute path",
			"let the checked endpoint accept clients without a certificate")

		if !k.TLSSkipVerify && strings.HasPrefix(h.caFile, "/") {
			k.CAFile = h.caFile
		}
	}

	if len(k.Command) > 0 && k.FailuresBeforeCritical > 1 {
		differ("check-timeout", "counts a timeout or a failure to start toward failures_before_critical, instead of turning critical at once",
			"remove failures_before_critical")
	}

	if k.SuccessBeforePassing > 1 && k.FailuresBeforeWarning > 0 && k.FailuresBeforeWarning < k.FailuresBeforeCritical {
		differ("check-recovery", "stays critical if it fails again while it recovers, instead of changing to warning",
			"remove failures_before_warning or success_before_passing")
	}

	problems := catalog.FieldErrors(k.Validate())
	if len(problems) == 0 {
		return k, true
	}

	// A problem's text can quote a secret.
	invalid := problems[0].Field
	if invalid != string(k.Kind()) || k.TTL != 0 {
		dropCheck(o, field, c, "its "+invalid+" is missing or not valid in a service file: add the check manually")
		return k, false
	}

	// Consul accepts a malformed target, and the check never passes.
	o.Change(field, "check %q has a malformed target, so it became a TTL check that stays critical: fix %s, and import again", c.ID, invalid)

	return catalog.Check{Name: k.Name, TTL: catalog.Duration(consul.ReportedTTL)}, true
}

// reportCheckRules notes the differences that many checks share.
func (t *translator) reportCheckRules() {
	var hasPorts, incomplete, redirects bool

	for _, definitions := range t.Definitions {
		for _, d := range definitions {
			listens := len(d.Service().Ports) > 0
			hasPorts = hasPorts || listens
			incomplete = incomplete || listens && !d.ConsulHealth
			redirects = redirects || slices.ContainsFunc(d.Checks, func(c catalog.Check) bool { return c.FollowRedirects })
		}
	}

	note := func(text string) {
		t.Notes = append(t.Notes, Note{Effect: Changed, Where: "health checks", Text: text})
	}

	if hasPorts {
		note("an instance gets no mesh calls while its port is closed, even if none of its checks fails")
	}

	if incomplete {
		note("services whose checks weren't all imported have no consul_health, " +
			"so a closed port also makes them critical in the Consul API and DNS")
	}

	if redirects {
		note("HTTP checks follow 10 redirects instead of 9, and send no headers or body to another scheme, host or port; " +
			"they can't reach a link-local address or another service's protected port, " +
			"or be redirected to its upstream, or from another host to loopback")
	}
}
