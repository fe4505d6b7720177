package explain

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/shape"
	"github.com/meshd/meshd/server/state"
)

// called returns a service as its callers use it, and whether it exists or did until its last instance left.
func called(s *state.Snapshot, name catalog.Name) (catalog.Service, bool) {
	_, exists := state.Services.Get(s, name)
	sh := shape.Of(s, name)
	return sh.Effective(), exists || sh.Absent
}

// calledSpecs returns a service's traffic configuration, with the service as its callers use it.
func calledSpecs(s *state.Snapshot, name catalog.Name) traffic.Specs {
	specs := state.Specs(s)(name)
	specs.Service, _ = called(s, name)
	return specs
}

// differences describes how a service's instances differ from it, port by port.
func differences(sh shape.Shape) (all []client.PortDifference) {
	for _, p := range sh.Ports() {
		d := client.PortDifference{Port: p.Name, Protocol: p.Protocol, Unserved: p.Serving == 0}
		var texts []string
		switch {
		case p.Serving == 0:
			texts = append(texts, "has no instances, so calls to it fail")
		case p.Serving < p.Instances:
			texts = append(texts, fmt.Sprintf("is served by %d of %d instances", p.Serving, p.Instances))
		}
		if p.Aliased > 0 {
			texts = append(texts, fmt.Sprintf("has a different name on %d of %d instances", p.Aliased, p.Instances))
		}
		if p.Declared.Name == "" {
			texts = append(texts, "is defined only by instances")
		} else if p.Declared.Default && p.NotDefault > 0 {
			texts = append(texts, fmt.Sprintf("is the service's default port, although %d of %d instances choose another", p.NotDefault, p.Instances))
		}
		if text, others := protocolDifference(p); text != "" {
			texts = append(texts, text)
			if p.Declared.Name != "" && len(p.Protocols) == 1 {
				d.Command = shell.Command("meshctl service protocol %s %s --port %s", sh.Spec.Ref().Short(), string(others[0]), p.Name)
			}
		}
		if len(texts) > 0 {
			d.Text = "port " + p.Name + " " + strings.Join(texts, ", and ")
			all = append(all, d)
		}
	}
	return all
}

// protocolDifference describes the protocols of a port's instances that differ from the service's, and returns them.
func protocolDifference(p shape.Port) (text string, others []catalog.Protocol) {
	var counts []string
	for _, protocol := range catalog.Protocols() {
		if n := p.Protocols[protocol]; n > 0 && protocol != p.Declared.Protocol && protocol != p.Declared.Was {
			others, counts = append(others, protocol), append(counts, fmt.Sprintf("%s on %d", protocol, n))
		}
	}
	text = fmt.Sprintf("%s of %d instances", strings.Join(counts, " and "), p.Instances)
	switch {
	case len(others) == 0, p.Declared.Name == "" && len(others) == 1 && others[0] == p.Protocol:
		return "", nil
	case p.Declared.Name == "":
		text = "is " + text
	default:
		text = fmt.Sprintf("is %s in the service but %s", p.Declared.Protocol, text)
	}
	if p.Protocol.HTTP() && slices.ContainsFunc(others, func(o catalog.Protocol) bool { return !o.HTTP() }) {
		text += " (callers keep using HTTP until the service is updated)"
	}
	return text, others
}

// addDifferences adds the ways in which the instances differ from the destination on the port that is called.
func (e *explanation) addDifferences(st client.ServiceStatus, port string, routed bool) {
	for _, d := range st.Differences {
		if d.Port != port {
			continue
		}
		mark := client.FactWarn
		if d.Unserved && !routed {
			mark = client.FactFail
		}
		if e.fact(mark, "service %s: %s", e.Destination.Short(), d.Text); d.Command != "" {
			e.Next = append(e.Next, d.Command)
		}
	}
}

// ServiceWarnings returns the intentions and sites that would fail all traffic to a port of a service with the given spec, because they need
// HTTP and the port doesn't carry it.
func ServiceWarnings(tx *state.Tx, service catalog.Service) (warnings []string) {
	const most = 5
	for key, rec := range tx.Snapshot().IntentionsFor(service.Ref()) {
		if err := checkProtocols(service, rec.Value); err != nil && len(warnings) < most {
			warnings = append(warnings, fmt.Sprintf("intention %s will deny connections that are not HTTP: %v", key, err))
		}
	}
	return append(warnings, GatewayWarnings(tx.Peek(), service)...)
}
