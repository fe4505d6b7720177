package nomadjob

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"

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
	needPeer       = "peer"
	needListing    = "export.list_to"
	needClients    = "consul_api.connect_clients"
	needByDefault  = "consul_api.connect_by_default"
)

const (
	keepServers = "keep Consul's servers and set consul_api.kv, or move the data to Nomad variables"
	callsAPI    = "appears to call Consul's HTTP API: the agent must listen at that address, and support the endpoints that the task uses; a task that writes needs a token of its own"
)

var (
	consulAPI = regexp.MustCompile(`:850[01]\b|consul_sd_configs|CONSUL_HTTP_ADDR|discovery\.consul|fabiolb/|\bconsul://|(?i:providers[._]consul|consulCatalog"?:)`)
	consulKV  = regexp.MustCompile(`/v1/(kv/|session/|txn\b)|(?i:providers[._]consul[._\]])|\bconsul +(kv|lock)\b|(storage|backend) +"consul"|store: *"?consul\b|PATRONI_CONSUL_|\bconsul://`)
	consulDNS = regexp.MustCompile(`[:#@]8600\b`)
	// missingEndpoint matches only at the root of a URL, because Prometheus has /api/v1/query.
	missingEndpoint = regexp.MustCompile(`(?:[\s"'=}]|:850[01]|consul|CONSUL_HTTP_ADDR)(/v1/(?:catalog/(?:register|deregister|gateway-services)|` +
		`health/ingress|query|event/(?:fire|list)|coordinate|operator|snapshot|config|peerings?|connect/intentions|discovery-chain|agent/service/maintenance))\b`)
	consulCommand = regexp.MustCompile(`\bconsul +(connect +(?:envoy|proxy)|config +(?:write|read|list|delete)|snapshot +(?:save|agent|restore)|` +
		`intention +(?:create|delete|check|list)|acl +(?:token|policy|role|bootstrap)|operator +(?:raft|autopilot)|(?:agent|join|event|exec|watch) +-)`)
	consulTool  = regexp.MustCompile(`(?m)\b(consul-template|consul-replicate|consul-esm|envconsul)(?: +-|:\w| *$)`)
	lostMetrics = regexp.MustCompile(`/v1/agent/metrics|envoy_(metrics|cluster|server|listener|http)`)
)

// group judges a task group, including the features of Consul other than Connect that it depends on.
func (j *judge) group(job Job, index int) {
	group, extra := job.TaskGroups[index], job.extra.TaskGroups[index]
	in := "group " + group.Name
	j.groupPorts = newGroupPorts(group)
	traefik := traefikTasks(group)

	for i, service := range group.Services {
		j.review(group, service, traefik)
		j.service(service, extra.Services[i])

		// Consul ignores Nomad's namespaces, but the agent doesn't.
		inConsul := cmp.Or(group.Consul.Namespace, "default")
		if (service.Proxied() || service.Connect.Native) && inConsul != job.Namespace {
			j.add(Needs, in, needNamespaces, fmt.Sprintf("its intentions and upstreams are in namespace %q: map the Nomad namespace %q to it", inConsul, job.Namespace))
		}
	}

	j.envoyPorts(group)
	j.cluster(in, group.Consul.Cluster, group.Consul.Partition)
	j.search(in, group.Meta)
	for _, network := range extra.Networks {
		j.searchDomains(in, network.DNS.Searches)
	}

	for t, task := range group.Tasks {
		for i, service := range task.Services {
			service.TaskName = task.Name
			j.review(group, service, traefik)
			j.service(service, extra.Tasks[t].Services[i])
		}
		j.task(task, extra.Tasks[t])
	}
}

// review adds the findings of the agent's own review.
func (j *judge) review(group nomad.Group, service nomad.Service, traefik map[string]bool) {
	in := "service " + service.Name
	for _, f := range group.ReviewService(service, j.target) {
		switch {
		case f.Setting == nomad.SettingNative:
			j.native(f, traefik, service)
		case f.Setting == nomad.SettingDatacenter && (f.HasVariable() || j.target.Datacenter == ""):
			j.datacenter(in, f.Setting, f.Value, kindUpstream)
		case f.HasVariable():
			j.add(Unevaluated, in, f.Setting, "depends on a variable that gets its value on the Nomad client")
		case f.Severity == Needs:
			j.add(Needs, in, needPeer, f.Text)
		default:
			j.add(f.Severity, in, f.Setting, f.Text)
		}
	}
}

func (j *judge) task(task nomad.Task, extra taskExtra) {
	in := "task " + task.Name
	for _, template := range task.Templates {
		j.template(in, template, task.Env)
	}

	j.searchText(in, taskText(task))
	j.searchDomains(in, list(task.Config["dns_search_domains"]))
	j.cluster(in, extra.Consul.Cluster, extra.Consul.Partition)

	for _, identity := range extra.Identities {
		if strings.HasPrefix(identity.Name, "consul_") {
			j.login(in)
		}
	}
	for _, a := range extra.Artifacts {
		j.search(in, a.GetterSource)
	}
	for _, action := range extra.Actions {
		j.search(in, action.Command, action.Args)
	}
}

// searchDomains judges a resolver's search list, which turns short names into Consul's.
func (j *judge) searchDomains(in string, domains []any) {
	for _, domain := range domains {
		if domain == "consul" {
			domain = "service.consul"
		}
		j.dnsNames(in, fmt.Sprint("://.", domain))
	}
}

func (j *judge) cluster(in, cluster, partition string) {
	if cmp.Or(cluster, "default") != "default" {
		j.add(Unevaluated, in, "consul.cluster", "selects another Consul cluster, which the Nomad client's configuration defines")
	}
	if cmp.Or(partition, "default") != "default" {
		j.add(nomad.Unsupported, in, "consul.partition", "Consul's admin partitions are not supported")
	}
}

func (j *judge) login(in string) {
	j.add(Needs, in, needLogin, "has a workload identity for Consul's ACLs: add a join_rule with a login block")
}

func (j *judge) service(s nomad.Service, extra serviceExtra) {
	in := "service " + s.Name
	if s.Provider == "nomad" {
		return
	}
	if cmp.Or(s.Provider, "consul") != "consul" {
		j.add(Unevaluated, in, "service.provider", "is neither consul nor nomad")
	}
	if extra.Kind != "" && !s.Proxied() {
		j.add(nomad.Unsupported, in, "service.kind", "the agent doesn't configure a proxy or gateway that a task runs itself")
	}
	if extra.Identity != nil {
		j.login(in)
	}

	j.cluster(in, extra.Cluster, "")
	j.health(in, s, extra)
	j.dnsNames(in, s.Address)

	if s.Connect.SidecarService != nil {
		j.traefikRoute(in, s)

		// With no_dns, the task's own resolver still has to forward these names to the agent.
		if s.Connect.SidecarService.Proxy.TransparentProxy != nil {
			j.add(Needs, in, needDNS, "transparent_proxy resolves .virtual.consul names: enable Consul's DNS names on the agent")
		}
	}

	if gateway := s.Connect.Gateway; gateway != nil && gateway.Terminating != nil {
		for _, link := range gateway.Terminating.Services {
			if link.CAFile != "" {
				j.add(Needs, in, needTLS, fmt.Sprintf("calls %s with TLS: while Nomad's servers use Consul, set tls_origination in that service's service_policy", link.Name))
			}
		}
	}
}

// search looks for Consul's DNS names and its HTTP API in strings, and in lists and maps of them.
func (j *judge) search(in string, values ...any) {
	var text strings.Builder
	writeText(&text, values)
	j.searchText(in, text.String())
}

func (j *judge) searchText(in, text string) {
	j.dnsNames(in, text)
	j.traefik(in, text)

	if consulDNS.MatchString(text) {
		j.add(Needs, in, needDNS, "appears to query Consul's DNS port: the agent must listen at that address")
	}
	if consulKV.MatchString(text) {
		j.add(Needs, in, needKV, "appears to use Consul's KV store or sessions: "+keepServers)
	}
	if lostMetrics.MatchString(text) {
		j.add(nomad.Differs, in, "metrics", "appears to read Envoy's or Consul's metrics, which no longer exist: the mesh's metrics have other names")
	}
	for _, match := range consulCommand.FindAllStringSubmatch(text, -1) {
		j.add(Unevaluated, in, "consul "+strings.Fields(match[1])[0], "appears to run this command, which can depend on a real Consul")
	}
	for _, match := range consulTool.FindAllStringSubmatch(text, -1) {
		j.add(Unevaluated, in, match[1], "appears to run this program, whose calls to Consul the importer cannot see")
	}

	if consulAPI.MatchString(text) {
		j.add(Needs, in, needAPI, callsAPI)
		for _, match := range missingEndpoint.FindAllStringSubmatch(text, -1) {
			j.add(Unevaluated, in, match[1], "appears to call this endpoint, which the agent supports only in part or not at all")
		}
	}
}
