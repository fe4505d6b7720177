package consulimport

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/cmd/meshctl/nomadjob"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// An entryKind is a kind of config entry. For kinds that aren't translated, dropped is the reason.
type entryKind struct{ name, dropped string }

func entryKinds() []entryKind {
	const (
		gateway = "gateways are not imported: create an ingress gateway as described in docs/guide/ingress.md"
		limits  = "applies only to calls to Consul's own servers"
	)
	return []entryKind{
		{api.ProxyDefaults, ""},
		{api.ServiceDefaults, ""},
		{api.ServiceResolver, ""},
		{api.ServiceSplitter, ""},
		{api.ServiceRouter, ""},
		{api.ServiceIntentions, ""},
		{api.TerminatingGateway, ""},
		{api.IngressGateway, "a Nomad gateway job needs no entry; otherwise, create an ingress gateway as described in docs/guide/ingress.md"},
		{api.APIGateway, gateway},
		{api.HTTPRoute, gateway},
		{api.TCPRoute, gateway},
		{api.InlineCertificate, gateway},
		{api.FileSystemCertificate, gateway},
		{api.JWTProvider, ""},
		{api.MeshConfig, ""},
		{api.ExportedServices, ""},
		{api.SamenessGroup, "name each peer in intentions, exports and peer_failover: see docs/guide/peering.md"},
		{api.RateLimitIPConfig, limits},
		{api.RateLimit, limits},
	}
}

// Result is the output of Translate.
type Result struct {
	// Resources are individually valid.
	Resources []manifest.Resource
	// Definitions contains valid service definitions, keyed by node.
	Definitions map[string][]catalog.Definition
	// NodeChecks are the checks that apply to every instance of a node, keyed by node.
	NodeChecks map[string][]catalog.Check
	Notes      []Note
	// Order lists the services that can't move to the mesh independently.
	Order []Group
	// Datacenter is the name of the imported datacenter, or "" if the input doesn't depend on it.
	Datacenter string
	// DatacenterOrder is like Order, for whole datacenters.
	DatacenterOrder []Group
	// Peers replace the other datacenters and the cluster peers. They aren't among the Resources, because applying them
	// again would overwrite what an operator has added.
	Peers []peers.Peer
	// Jobs are the verdicts for the Nomad jobs in the input.
	Jobs []nomadjob.Verdict

	// converted are the Definitions before a caller replaces them with files to verify.
	converted map[string][]catalog.Definition
	// convertedNodeChecks are the NodeChecks, likewise.
	convertedNodeChecks map[string][]catalog.Check
	// closed describes the calls that fail because a setting can't be converted. choices are the names that a user
	// accepted to avoid that.
	closed  []Note
	choices []string

	skippedJobs []nomadjob.Skipped
	// agentSettings are the changes to agent.hcl that replace settings of Consul's agents.
	agentSettings []Note
	rules         ruleSet
	// peerRules are the intentions whose sources are in cluster peers, by peer.
	peerRules  map[string]map[pair]*intention
	federation federation
	model      *consulModel
	services   []catalog.Name
}

type translator struct {
	Result
	documents []document
	accept    []string
	agents    agentDatacenters
	remote    map[string]*remoteCatalog
	// spellings groups the Consul names that map to the same label. contested is the first pass's spellings, and is nil during that pass.
	spellings, contested map[string]map[string]bool
	named                map[catalog.Name]string // every service that is mentioned, with Consul's name
	entries              map[string]map[catalog.Name]consul.Object
	hosts                map[string]*host // keyed by directory
	policies, roles      []document
	defaults             map[string]map[string]bool // the values of the settings that determine the default policy
	// called is the set of services that need a port, and needHTTP is the set whose port must be HTTP.
	called, needHTTP map[catalog.Name]bool
	audiences        map[string][]string          // keyed by translated JWT provider
	instances        map[catalog.Name][]placement // by service
	splits           map[splitStep][]share        // memoizes split
	knownNames       map[string]knownNames        // memoizes known
	// scheduled is the set of services that Nomad jobs run, and scheduledProtocols are the protocols that their sidecars specify.
	scheduled          map[catalog.Name]bool
	scheduledProtocols map[catalog.Name]catalog.Protocol
}

// Translate converts a Consul configuration deterministically. The error lists every problem that Consul would also reject, with its file.
func Translate(in *Input) (*Result, error) {
	// Use two passes, because names can be assigned only after all of them are known.
	first, _ := translate(in, nil)
	t, err := translate(in, first.spellings)
	t.Jobs = nomadjob.Judge(in.Jobs, nomad.Target{Datacenter: t.Datacenter})
	t.skippedJobs = in.Skipped
	t.converted, t.convertedNodeChecks = t.Definitions, t.NodeChecks
	return &t.Result, err
}

// newTranslator returns a translator that has classified the documents.
func newTranslator(in *Input, contested map[string]map[string]bool) *translator {
	t := &translator{
		Result:    Result{Definitions: map[string][]catalog.Definition{}, Notes: slices.Clone(in.notes), rules: ruleSet{intentions: map[pair]*intention{}}},
		spellings: map[string]map[string]bool{}, contested: contested, named: map[catalog.Name]string{},
		entries: map[string]map[catalog.Name]consul.Object{}, hosts: map[string]*host{}, defaults: map[string]map[string]bool{},
		called: map[catalog.Name]bool{}, needHTTP: map[catalog.Name]bool{},
		instances: map[catalog.Name][]placement{}, splits: map[splitStep][]share{}, knownNames: map[string]knownNames{},
		scheduled: map[catalog.Name]bool{}, scheduledProtocols: map[catalog.Name]catalog.Protocol{},
	}
	t.peerRules = map[string]map[pair]*intention{}
	t.NodeChecks, t.accept = map[string][]catalog.Check{}, in.Accept
	nodes := nodeNames(in.documents)
	for _, d := range in.documents {
		d.Object = d.Anew()
		d.node = cmp.Or(d.Anew().Text("node_name"), nodes[d.folder], hostOf(d.folder))
		d.class = t.sort(d)
		t.documents = append(t.documents, d)
	}
	return t
}

func translate(in *Input, contested map[string]map[string]bool) (*translator, error) {
	t := newTranslator(in, contested)
	problems := []error{t.defaultPolicy(in.DefaultPolicy), t.establishFederation(in)}
	t.Datacenter = t.federation.local
	if contested != nil {
		t.model = newConsulModel(t)
	}
	t.jwtProviders()
	t.readJobs(in.Jobs)
	t.noteRecursors() // before readHosts, which drops the hosts without services
	t.readHosts()     // before subsets, which mark instances
	t.traffic()       // before services, because it determines which ones need HTTP
	t.intentions()    // likewise
	t.links()         // after traffic, because it adds to the service policies
	t.denyUnguarded() // before virtual services, which follow the intentions of their targets
	t.virtualServices()
	t.writeServices()
	t.exports()
	t.Peers = t.declarePeers()
	t.acls() // last, because a prefix with exceptions expands to the known names
	t.services = sortedNames(t.named)
	reported := map[string]bool{}
	for _, d := range t.documents {
		for _, e := range catalog.FieldErrors(d.Err()) {
			if problem := fmt.Errorf("%s: %w", d.where, e); !reported[problem.Error()] {
				problems, reported[problem.Error()] = append(problems, problem), true
			}
		}
		t.report(d)
	}
	t.reportNames()
	t.reportFederation(in)
	t.reportCheckRules()
	if contested != nil {
		t.Order = t.constraints().groups()
		t.orderDatacenters(in.isLive)
	}
	return t, errors.Join(problems...)
}

func sortedNames[V any](m map[catalog.Name]V) []catalog.Name {
	return slices.SortedFunc(maps.Keys(m), catalog.Name.Compare)
}

func put[K, L comparable, V any](m map[K]map[L]V, outer K, inner L, value V) {
	if m[outer] == nil {
		m[outer] = map[L]V{}
	}
	m[outer][inner] = value
}

// label is like consul.Label, but never maps two names of one kind to the same label, which would give one the other's permissions.
func (t *translator) label(kind, name string) string {
	label := consul.Label(name)
	put(t.spellings, kind+" "+label, name, true)
	if name != label && (t.contested == nil || len(t.contested[kind+" "+label]) > 1) {
		return consul.Distinct(label, name)
	}
	return label
}

// name is a consul.Namer that keeps the wildcards of intentions.
func (t *translator) name(namespace, service string) catalog.Name {
	n := catalog.Name{Namespace: cmp.Or(namespace, catalog.DefaultNamespace), Name: service}
	if n.Namespace != "*" {
		n.Namespace = t.label("namespace", n.Namespace)
	}
	if service != "*" {
		n.Name = t.label("service", service)
		t.named[n] = service
	}
	return n
}

func (t *translator) emit(kind string, name catalog.Name, spec any) {
	t.Resources = append(t.Resources, manifest.Resource{Kind: kind, Name: strings.TrimPrefix(name.Short(), "/"), Value: withoutUnreachable(spec)})
}

// ownNamespace returns n's namespace, or "" for the default namespace, which users normally omit.
func ownNamespace(n catalog.Name) string {
	if n.Namespace == catalog.DefaultNamespace {
		return ""
	}
	return n.Namespace
}

func skipBookkeeping(o consul.Object) {
	o.Skip("ID", "Hash", "CreateIndex", "ModifyIndex", "CreatedAt", "UpdatedAt", "Precedence", "LegacyID", "LegacyCreateTime", "LegacyUpdateTime")
}

// sort passes a document to the code that reads it, and returns its class.
func (t *translator) sort(d document) (class string) {
	skipBookkeeping(d.Object)
	switch {
	case d.Has("apiVersion"):
		d.DropUnsafe("", "Kubernetes resources are not read: use --http-addr to import from the running Consul cluster")
	case d.Has("Job", "TaskGroups"):
		d.Drop("", "this is a Nomad job: check it with --jobs")
	case d.Has("AccessorID", "SecretID"):
		d.Drop("", "tokens are not imported: see meshctl token create")
		return classACL
	case isQuery(d.Object):
		reportQuery(d.Object)
		return classQuery
	case d.Has("Kind") && !d.Has("Port"):
		t.entry(d.Object)
		return entryClass(d.Text("Kind"))
	case d.Has("SourceName", "DestinationName"):
		t.legacyIntention(d.Object)
		return classIntention
	case d.Has("Rules") || strings.HasPrefix(d.where, "acl/policy/") || isRules(d.Anew()):
		t.policies = append(t.policies, d)
		return classACL
	case d.Has("Policies", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies") || strings.HasPrefix(d.where, "acl/role/"):
		t.roles = append(t.roles, d)
		return classACL
	case d.Has("Sources", "Routes", "Splits", "Subsets") || namesProtocol(d.Object):
		d.Fail("Kind", "missing: specify the kind of this config entry")
	case d.Has("Node"):
		d.Drop("", `services registered directly in the catalog have no agent: use catalog "consul" to sync them into the mesh`)
	case d.Has("Name"):
		t.agentConfig(d)
		return classService
	default:
		t.agentConfig(d)
		return classAgent
	}
	return classOther
}

// namesProtocol reports whether a document has a service's protocol. An agent's protocol is a version number.
func namesProtocol(o consul.Object) bool {
	name, _ := o.Setting("Protocol").Value().(string)
	return name != ""
}

func (t *translator) entry(o consul.Object) {
	kind, kinds := o.Text("Kind"), entryKinds()
	at := slices.IndexFunc(kinds, func(k entryKind) bool { return k.name == kind })
	switch {
	case at < 0 && o.Has("Sources"): // skipping it could lose a deny
		o.Fail("Kind", "%q: did you mean %q?", kind, api.ServiceIntentions)
	case at < 0:
		o.DropUnsafe("", "unknown config entry kind %q", kind)
	case kinds[at].dropped != "":
		o.Drop("", "%s: %s", kind, kinds[at].dropped)
	case o.Elsewhere("Partition"), kind == api.ExportedServices && o.Elsewhere("Name"): // it is named after its partition
		o.Drop("", "only the default partition is imported")
	case kind == api.MeshConfig: // nothing is converted, so each of its fields is reported
	case !o.Has("Name"):
		o.Fail("Name", "missing: specify the name of the %s", kind)
	case kind == api.ServiceIntentions:
		if destination := t.pattern(o, "Name", o.Text("Namespace")); t.keep(kind, destination, o) {
			t.intentionsEntry(o, destination)
		}
	case strings.Contains(o.Text("Name")+o.Text("Namespace"), "*"):
		o.Fail("Name", "wildcards are allowed only in intentions")
	case kind == api.JWTProvider:
		t.keep(kind, catalog.Name{Name: t.label(kind, o.Text("Name"))}, o)
	case kind == api.ProxyDefaults || kind == api.ExportedServices:
		t.keep(kind, catalog.Name{}, o)
	default:
		t.keep(kind, t.name(o.Text("Namespace"), o.Text("Name")), o)
	}
}

// keep stores an entry and reports whether it is the first of its kind and name. Identical copies are allowed, because every
// server has the same bootstrap entries.
func (t *translator) keep(kind string, name catalog.Name, o consul.Object) bool {
	earlier, twice := t.entries[kind][name]
	if !twice {
		put(t.entries, kind, name, o)
	} else if o.Skip(o.Keys()...); !earlier.Equal(o) {
		o.Fail("Name", "duplicate %s for %q, and Consul keeps only one: remove one of them", kind, o.Text("Name"))
	}
	return !twice
}

// lookup returns a config entry, or an empty object if it doesn't exist.
func (t *translator) lookup(kind string, name catalog.Name) consul.Object {
	if o, ok := t.entries[kind][name]; ok {
		return o
	}
	return consul.NewObject(nil)
}

// noteDefaults records the settings that determine the default policy. They may be spread over several files.
func (t *translator) noteDefaults(o consul.Object) {
	acl := o.Object("acl")
	for setting, value := range map[string]string{
		"intention": o.Text("default_intention_policy"), "enabled": acl.Text("enabled"), "acl": cmp.Or(acl.Text("default_policy"), o.Text("acl_default_policy")),
	} {
		if value != "" {
			put(t.defaults, setting, value, true)
		}
	}
}

// defaultPolicy determines the default policy without guessing. Consul defaults to allow, but a file that sets deny might be
// missing from the input.
func (t *translator) defaultPolicy(given intentions.Action) error {
	said := func(setting string) string { return strings.Join(slices.Sorted(maps.Keys(t.defaults[setting])), ",") }
	byACLs := map[string]string{"true": said("acl"), "false": string(intentions.Allow)}[said("enabled")]
	switch cmp.Or(given, intentions.Action(cmp.Or(said("intention"), byACLs))) {
	case intentions.Allow:
		t.rules.allowByDefault = true
	case intentions.Deny:
	default:
		return errors.New("cannot determine Consul's default intention policy, because the settings are missing or conflict: add --default-policy deny if its ACLs deny by default, or --default-policy allow otherwise")
	}
	return nil
}
