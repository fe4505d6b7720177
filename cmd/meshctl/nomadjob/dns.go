package nomadjob

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// dnsName captures the start of a URL's host, the name (empty if it is a variable), the kind of lookup, the domain and a port.
var dnsName = regexp.MustCompile(`(://|@)?([\w.-]*)\.(service|node|virtual|addr|query|connect|ingress)((?:\.(?:[\w-]+|\$\{[^}\n]*\}|\{\{[^}\n]*\}\}))+)(:\d)?`)

// dnsNames judges the DNS names of Consul in a text.
func (j *judge) dnsNames(in, text string) {
	for _, match := range dnsName.FindAllStringSubmatch(strings.ToLower(text), -1) {
		name := match[2][strings.LastIndex(match[2], ".")+1:]
		kind, domain := match[3], match[4]
		isHost := match[1] != "" || match[5] != ""

		if scope, ok := strings.CutSuffix(domain, ".consul"); ok {
			j.consulName(in, name, kind, strings.TrimPrefix(scope, "."))
		} else if (kind == "service" || kind == "virtual") && (j.survey.services[name] || isHost && isPrivateDomain(domain)) {
			j.add(Needs, in, needDNS, fmt.Sprintf("appears to use a .%s name in a custom Consul domain, which the agent serves only if domains lists it", kind))
		}
	}
}

func isPrivateDomain(domain string) bool {
	last := domain[strings.LastIndex(domain, ".")+1:]
	if slices.Contains([]string{"internal", "local", "lan", "home", "arpa"}, last) {
		return true
	}
	return strings.Count(domain, ".") == 1 && len(last) > 3
}

// consulName judges NAME.KIND.SCOPE.consul. The scope is empty, a datacenter, or pairs such as shop.ns.dc2.dc.
func (j *judge) consulName(in, name, kind, scope string) {
	if kind == "query" || kind == "connect" || kind == "ingress" {
		j.add(nomad.Unsupported, in, "."+kind+".consul", "the agent doesn't serve these DNS names: use a .service.consul name or an upstream")
		return
	}

	j.add(Needs, in, needDNS, fmt.Sprintf("uses a .%s.consul name: enable Consul's DNS names on the agent", kind))
	j.lookup(in, name)

	if strings.Contains(scope, "{") {
		j.datacenter(in, "."+kind+".consul", scope, kind)
		return
	}
	for pair := range slices.Chunk(strings.Split(scope, "."), 2) {
		switch {
		case len(pair) == 1 || pair[1] == "dc":
			j.datacenter(in, "."+pair[0]+".consul", pair[0], kind)
		case pair[1] == "peer" && kind == "virtual":
			j.needsExport(in, pair[0])
		case pair[1] != "ns" && pair[0] != "default":
			j.add(nomad.Unsupported, in, "."+pair[1]+".consul", "Consul's peers and admin partitions are not supported")
		}
	}
}

// lookup judges the name of a service that a job looks up in DNS or in a template.
func (j *judge) lookup(in, name string) {
	if name == "consul" {
		j.add(Needs, in, needAPI, callsAPI)
		j.add(nomad.Differs, in, "consul.service.consul", "is the local agent instead of Consul's servers, and has no SRV record, web UI or Consul metrics")
	}
	if strings.HasSuffix(name, nomad.SidecarSuffix) {
		j.add(nomad.Unsupported, in, "NAME"+nomad.SidecarSuffix, "the catalog has no separate sidecar services, so the lookup finds nothing")
	}
}

// kindUpstream is the kind of use that is not a lookup.
const kindUpstream = "upstream"

// datacenter judges the datacenter that a job specifies, if any. kind is kindUpstream, or what a DNS name or a template looks up.
func (j *judge) datacenter(in, setting, name, kind string) {
	own := j.target.Datacenter
	peer := consul.UpstreamPeer(name, "", own)

	switch {
	case peer == "" || name == "${attr.consul.datacenter}":
	case strings.Contains(name, "{"):
		j.add(Unevaluated, in, setting, "the datacenter is a variable, and any other than the agent's own needs a peer mesh")
	case own == "":
		j.add(Unevaluated, in, setting, "specifies a datacenter, and any other than the agent's own needs a peer mesh: add --datacenter to compare them")
	case kind == "virtual":
		j.needsExport(in, peer)
	case kind == "service" || kind == "services":
		j.add(Needs, in, needListing, fmt.Sprintf("finds only the services that peer mesh %s lists for this mesh", peer))
	default:
		j.add(nomad.Unsupported, in, setting, fmt.Sprintf("the agent serves only the nodes of datacenter %q: remove the datacenter from the name", own))
	}
}

func (j *judge) needsExport(in, peer string) {
	j.add(Needs, in, needPeer, fmt.Sprintf("a .virtual.consul name works only if peer mesh %s exports the service and allows the call", peer))
}
