package nomadjob

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"text/template/parse"

	"github.com/meshd/meshd/internal/platform/nomad"
)

// The settings that jobs can need.
const (
	needKV         = "consul_api.kv"
	needDNS        = "dns.consul"
	needLogin      = "join_rule.login"
	needNamespaces = "nomad.namespaces"
	needAPI        = "consul_api.address"
	needTLS        = "service_policy.tls_origination"
)

var (
	// The name in front of the kind of lookup can be a variable, so it is optional. The groups are that name, the kind and the datacenter.
	consulName = regexp.MustCompile(`(?i)([\w-]*)\.(service|node|virtual|addr|query|connect|ingress)(?:\.([\w${}-]+))?\.consul(?:$|[^\w.-]|\.(?:$|\W))`)
	consulAPI  = regexp.MustCompile(`:8500\b|consul_sd_configs|(?i:providers\.consul|consulCatalog:)`)
	consulKV   = regexp.MustCompile(`/v1/(kv|session)/|(?i:providers\.consul\.)`)
)

// uses finds the features of Consul other than Connect that a job depends on.
func (j *judge) uses(job Job) {
	for _, g := range job.TaskGroups {
		for _, s := range slices.Concat(g.Services, taskServices(g)) {
			j.service(s)
			// Consul ignores Nomad's namespaces, but the agent doesn't.
			if inConsul := cmp.Or(g.Consul.Namespace, "default"); s.Proxied() && inConsul != job.Namespace {
				j.add(Needs, "group "+g.Name, needNamespaces, fmt.Sprintf("its intentions and upstreams are in namespace %q: map the Nomad namespace %q to it", inConsul, job.Namespace))
			}
		}
		j.search("group "+g.Name, job.Meta, g.Meta)
		for _, t := range g.Tasks {
			in := "task " + t.Name
			for _, template := range t.Templates {
				j.template(in, template)
			}
			if t.Kind == "" || strings.HasPrefix(t.Kind, "connect-native:") { // Nomad adds the other kinds to run Envoy
				j.search(in, t.Env, t.Meta, t.Config)
			}
		}
	}
	for i, g := range job.extra.TaskGroups {
		group := job.TaskGroups[i]
		j.identities(group.Services, g.Services)
		for n, t := range g.Tasks {
			j.identities(group.Tasks[n].Services, t.Services)
			for _, identity := range t.Identities {
				if strings.HasPrefix(identity.Name, "consul_") {
					j.login("task " + group.Tasks[n].Name)
				}
			}
			for _, a := range t.Artifacts {
				j.search("task "+group.Tasks[n].Name, a.GetterSource)
			}
		}
	}
}

func (j *judge) identities(services []nomad.Service, extras []serviceIdentity) {
	for i, s := range extras {
		if s.Identity != nil && services[i].Provider != "nomad" {
			j.login("service " + services[i].Name)
		}
	}
}

func (j *judge) login(in string) {
	j.add(Needs, in, needLogin, "has a workload identity for Consul's ACLs: add a join_rule with a login block")
}

func (j *judge) service(s nomad.Service) {
	in := "service " + s.Name
	if sidecar := s.Connect.SidecarService; sidecar != nil && sidecar.Proxy.TransparentProxy != nil && !sidecar.Proxy.TransparentProxy.NoDNS {
		j.add(Needs, in, needDNS, "transparent_proxy resolves .virtual.consul names: enable Consul's DNS names on the agent")
	}
	if gateway := s.Connect.Gateway; gateway != nil && gateway.Terminating != nil {
		for _, link := range gateway.Terminating.Services {
			if link.CAFile != "" {
				j.add(Needs, in, needTLS, fmt.Sprintf("calls %s with TLS: while Nomad's servers use Consul, set tls_origination in that service's service_policy", link.Name))
			}
		}
	}
	if slices.ContainsFunc(slices.Concat(s.Tags, s.CanaryTags), func(tag string) bool { return strings.EqualFold(tag, "traefik.consulcatalog.connect=true") }) {
		j.add(nomad.Unsupported, in, "traefik.consulcatalog.connect", "Traefik's connectAware mode cannot call the mesh: remove the tag, and give Traefik an upstream or use an ingress gateway")
	}
}

// search looks for Consul's DNS names and its HTTP API in strings, and in lists and maps of them.
func (j *judge) search(in string, values ...any) {
	for _, value := range values {
		switch v := value.(type) {
		case string:
			j.searchText(in, v)
		case []any:
			j.search(in, v...)
		case map[string]string:
			for _, key := range slices.Sorted(maps.Keys(v)) {
				j.searchText(in, v[key])
			}
		case map[string]any:
			for _, key := range slices.Sorted(maps.Keys(v)) {
				if key != "image" { // the host's container runtime resolves it
					j.search(in, v[key])
				}
			}
		}
	}
}

func (j *judge) searchText(in, text string) {
	for _, match := range consulName.FindAllStringSubmatch(text, -1) {
		name, kind, datacenter := strings.ToLower(match[1]), strings.ToLower(match[2]), match[3]
		switch own := j.target.Datacenter; {
		case kind == "query" || kind == "connect" || kind == "ingress":
			j.add(nomad.Unsupported, in, "."+kind+".consul", "the agent doesn't serve these DNS names: use a .service.consul name or an upstream")
		case kind == "service" && name == "consul":
			j.add(nomad.Unsupported, in, "consul.service.consul", "the agent doesn't serve this DNS name: use the address of the local agent, or of Consul's servers")
		case own != "" && datacenter != "" && !strings.Contains(datacenter, "$") && !strings.EqualFold(datacenter, own):
			j.add(nomad.Unsupported, in, "."+datacenter+".consul", fmt.Sprintf("the agent serves only the DNS names of datacenter %q: remove the datacenter from the name", own))
		default:
			j.add(Needs, in, needDNS, fmt.Sprintf("uses a .%s.consul name: enable Consul's DNS names on the agent", kind))
		}
	}
	if consulKV.MatchString(text) {
		j.add(Needs, in, needKV, "appears to use Consul's KV store or sessions: "+keepServers)
	}
	if consulAPI.MatchString(text) {
		j.add(Needs, in, needAPI, "appears to call Consul's HTTP API: the agent must listen at that address, and support the endpoints that the task uses")
	}
}

const keepServers = "keep Consul's servers and set consul_api.kv, or move the data to Nomad variables"

func (j *judge) template(in string, t nomad.Template) {
	unknown := func(why string) {
		j.incomplete = true
		j.add(Unevaluated, in, "", fmt.Sprintf("the template for %s %s: check whether it reads Consul's KV store", t.DestPath, why))
	}
	if t.EmbeddedTmpl == "" && t.SourcePath != "" {
		unknown("is not in the job")
		return
	}
	j.searchText(in, t.EmbeddedTmpl)
	functions, err := templateFunctions(t)
	if err != nil {
		unknown("cannot be parsed")
	}
	for _, name := range functions {
		switch name {
		case "key", "keyExists", "keyOrDefault", "ls", "safeLs", "tree", "safeTree":
			j.add(Needs, in, needKV, "a template reads Consul's KV store: "+keepServers)
		case "connect", "caLeaf":
			j.add(nomad.Unsupported, in, "template "+name, "Connect-native applications cannot call or be called through the mesh: use sidecar_service with upstreams instead")
		case "peerings", "partitions", "exportedServices", "importedServices":
			j.add(nomad.Unsupported, in, "template "+name, "Consul's peers and admin partitions are not supported: remove the call")
		}
	}
}

// templateFunctions returns the names of the functions that a template calls.
func templateFunctions(t nomad.Template) (names []string, err error) {
	tree, all := parse.New("template"), map[string]*parse.Tree{}
	tree.Mode = parse.SkipFuncCheck
	if _, err := tree.Parse(t.EmbeddedTmpl, t.LeftDelim, t.RightDelim, all); err != nil {
		return nil, err
	}
	var walk func(parse.Node)
	branch := func(b parse.BranchNode) {
		walk(b.Pipe)
		walk(b.List)
		if b.ElseList != nil {
			walk(b.ElseList)
		}
	}
	walk = func(node parse.Node) {
		switch n := node.(type) {
		case *parse.IdentifierNode:
			names = append(names, n.Ident)
		case *parse.ListNode:
			for _, child := range n.Nodes {
				walk(child)
			}
		case *parse.PipeNode:
			for _, command := range n.Cmds {
				for _, argument := range command.Args {
					walk(argument)
				}
			}
		case *parse.ActionNode:
			walk(n.Pipe)
		case *parse.ChainNode:
			walk(n.Node)
		case *parse.TemplateNode:
			if n.Pipe != nil {
				walk(n.Pipe)
			}
		case *parse.IfNode:
			branch(n.BranchNode)
		case *parse.RangeNode:
			branch(n.BranchNode)
		case *parse.WithNode:
			branch(n.BranchNode)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		walk(all[name].Root)
	}
	return names, nil
}
