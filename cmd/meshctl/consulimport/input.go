// Package consulimport converts a Consul configuration, read from a running cluster or from files, into
// manifests and service files. It reports every setting that it changes or drops.
//
// The import fails closed: what cannot be converted becomes a deny or a destination without instances. Where that
// isn't possible, Verify, which compares the result with a model of Consul, marks the difference as unsafe.
package consulimport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/hcl/hcl/parser"

	"github.com/meshd/meshd/cmd/meshctl/nomadjob"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/inputfile"
	"github.com/meshd/meshd/internal/platform/consul"
)

const (
	maxFile     = 64 << 20
	callTimeout = time.Minute
)

var fileLimit = inputfile.Limit{Bytes: maxFile, Advice: "split it, or move it out of the directory"}

// ErrPartial is wrapped when Consul filters its results for the token. The hidden part could contain a deny.
var ErrPartial = errors.New("the token cannot read the entire configuration: use a token with the builtin/global-read-only policy")

// Input is a Consul configuration to import.
type Input struct {
	// DefaultPolicy applies when no intention matches. If it is empty, the documents must specify it.
	DefaultPolicy intentions.Action
	// Jobs are the Nomad jobs to judge.
	Jobs []nomadjob.Job
	// Skipped lists the files and jobs that get no verdict.
	Skipped []nomadjob.Skipped
	// Datacenter is the name of the datacenter to import. If it is empty, the documents can specify it.
	Datacenter string
	// OtherDatacenters are federated with it, in addition to those that Consul lists or the documents refer to.
	OtherDatacenters []string
	// Accept has the names of the differences that a user has accepted. Translate doesn't fail closed for those.
	Accept []string

	// isLive is set if the input comes from a running Consul, and remote then has its other datacenters.
	isLive    bool
	remote    map[string]*remoteCatalog
	documents []document
	notes     []Note
	// aclsDisabled is set if a running Consul reports that it has no ACLs.
	aclsDisabled bool
	// translatesAddresses is set if its agent has translate_wan_addrs.
	translatesAddresses bool
	// agentDatacenter is that agent's own datacenter, which may differ from the imported one.
	agentDatacenter string
}

// A document is a config entry, an agent's configuration, a service, a policy or a role.
type document struct {
	consul.Object
	// where is the document's file or URL. Documents in the same directory belong to one host.
	where, folder string
	// name is the file name without its extension, which is the only name that ACL rules have.
	name string
	// class says what the document is, and node is the Consul node whose directory it is in. Translate sets both.
	class, node string
	// live is nil unless the document is a node of a running Consul.
	live *liveNode
}

// ReadFiles reads files, and all .hcl and .json files in directory trees. A file that several roots contain is read
// once. The error lists the problems in all files.
func ReadFiles(roots ...string) (*Input, error) {
	in, seen := &Input{}, map[string]bool{}

	var problems []error

	for _, root := range roots {
		prefix := ""
		if len(roots) > 1 { // files in different roots can have the same relative path
			prefix = root
		}

		problems = append(problems, in.readTree(root, prefix, seen))
	}

	return in, errors.Join(problems...)
}

// readTree reads the files below root that it hasn't seen. Their names in the report start with prefix.
func (in *Input) readTree(root, prefix string, seen map[string]bool) error {
	root, err := filepath.Abs(root)
	if err == nil {
		root, err = filepath.EvalSymlinks(root)
	}
	if err != nil {
		return err
	}
	var problems []error
	var unread []document
	before, overlaps := len(in.documents), false
	err = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if seen[path] {
			overlaps = true
			return nil
		}
		seen[path] = !entry.IsDir() && !strings.HasPrefix(entry.Name(), ".")
		where := cmp.Or(filepath.Join(prefix, strings.Trim(strings.TrimPrefix(path, root), "/")), entry.Name())
		switch hidden, ext := path != root && strings.HasPrefix(entry.Name(), "."), strings.ToLower(filepath.Ext(path)); {
		case hidden && entry.IsDir():
			return fs.SkipDir
		case hidden || entry.IsDir():
		case (ext == ".yaml" || ext == ".yml") && hasKubernetesIntentions(path):
			// Its kind is enough to report it as dropped authorization, like the same resource in JSON.
			resource := consul.NewObject(object{"apiVersion": "consul.hashicorp.com", "kind": "ServiceIntentions", "spec": fileText(path)})
			unread = append(unread, document{Object: resource, where: where, folder: filepath.Dir(path)})
		case ext != ".hcl" && ext != ".json":
			in.notes = append(in.notes, skippedFile(path, where))
		default:
			if err := in.readFile(path, where); err != nil {
				problems = append(problems, fmt.Errorf("%s: %w", where, err))
			}
		}
		return nil
	})
	if err == nil && len(in.documents) == before && len(problems) == 0 && !overlaps {
		err = fmt.Errorf("no .hcl or .json files with settings found in %s", root)
	}
	in.documents = append(in.documents, unread...)
	return errors.Join(append(problems, err)...)
}

// intentionsKind matches a resource, or an item of a list, but not the more deeply nested kind in its CRD. Unlike a
// YAML parser, it also works on Helm templates.
var intentionsKind = regexp.MustCompile(`(?m)^([- ] )?kind:\s*["']?ServiceIntentions\b`)

func hasKubernetesIntentions(path string) bool {
	data, err := fileLimit.ReadRegularFile(path)
	return err == nil && intentionsKind.Match(data)
}

func (in *Input) readFile(path, where string) error {
	data, err := fileLimit.ReadRegularFile(path)
	if err != nil {
		return err
	}
	objects, err := consul.Parse(data)
	if _, asHCL := errors.AsType[*parser.PosError](err); asHCL && strings.EqualFold(filepath.Ext(path), ".json") {
		return errors.New("does not start with { or [: remove everything before the JSON, including comments")
	}
	if err == nil && !slices.ContainsFunc(objects, func(o consul.Object) bool { return len(o.Keys()) > 0 }) {
		in.notes = append(in.notes, droppedNote(where, "", consul.Difference{
			Kind: "empty-file", Subject: where,
			Unsafe: strings.TrimSpace(fileText(path)) == "", // a failed export of intentions leaves such a file
			Text:   "contains no settings", Remedy: "check whether the command that generated it failed, or remove it",
		}))
		return nil
	}
	for i, o := range objects {
		d := document{Object: o, where: where, folder: filepath.Dir(path), name: strings.TrimSuffix(filepath.Base(path), filepath.Ext(path))}
		if len(objects) > 1 {
			d.where += fmt.Sprintf("[%d]", i)
		}
		in.documents = append(in.documents, d)
	}
	return err
}

type object = map[string]any

// liveAgent names the document with the settings of the agent through which a running Consul is read.
const liveAgent = "agent"

func anys(texts []string) (all []any) {
	for _, text := range texts {
		all = append(all, text)
	}
	return all
}

// A fetcher reads configuration from the Consul API. It never writes.
type fetcher struct {
	*Input
	client    *api.Client
	anonymous bool
	// target is the datacenter to read instead of the imported one, if any.
	target string
}

// Fetch reads one datacenter of a running Consul. Errors of Consul wrap an api.StatusError.
func Fetch(ctx context.Context, from consul.Connection) (*Input, error) {
	transport := from.Transport()
	defer transport.CloseIdleConnections()
	client, err := transport.Client()
	if err != nil {
		return nil, err
	}
	f := fetcher{
		Input: &Input{Datacenter: from.Datacenter, isLive: true}, client: client,
		anonymous: len(from.Token.Reveal()) == 0 && from.TokenFile == "",
	}
	for _, step := range []func(context.Context) error{f.agent, f.entries, f.nodes, f.acls, f.queries, f.otherDatacenters} {
		if err := step(ctx); err != nil {
			return nil, err
		}
	}
	return f.Input, nil
}

func (f fetcher) get(ctx context.Context, path string, answer any) error {
	_, err := f.query(ctx, path, answer)
	return err
}

// query is like get, but also returns the response's metadata.
func (f fetcher) query(ctx context.Context, path string, answer any) (*api.QueryMeta, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	options := &api.QueryOptions{RequireConsistent: true, Datacenter: f.target}
	meta, err := f.client.Raw().Query(path, answer, options.WithContext(ctx))
	if err == nil && meta.ResultsFilteredByACLs {
		err = ErrPartial
	}
	if err != nil {
		return nil, fmt.Errorf("read %s from Consul: %w", path, err)
	}
	return meta, nil
}

func (f fetcher) add(where string, fields object) {
	f.documents = append(f.documents, document{Object: consul.NewObject(fields), where: where, folder: where})
}

// agent fetches the agent's configuration. If ACLs are enabled and don't allow by default, it requires a token, because Consul
// doesn't tell anonymous callers when it filters results.
func (f fetcher) agent(ctx context.Context) error {
	var self object
	if err := f.get(ctx, "/v1/agent/self", &self); err != nil {
		return err
	}
	f.agentDatacenter = consul.NewObject(self).Object("Config").Text("Datacenter")
	f.Datacenter = cmp.Or(f.Datacenter, f.agentDatacenter)
	config := consul.NewObject(self).Object("DebugConfig")
	if slices.Contains(config.Keys(), "ACLsEnabled") {
		f.aclsDisabled = !config.Bool("ACLsEnabled")
		policy := cmp.Or(config.Object("ACLResolverSettings").Text("ACLDefaultPolicy"), config.Text("ACLDefaultPolicy"), "unknown")
		if f.anonymous && config.Bool("ACLsEnabled") && policy != Allow {
			return ErrPartial
		}
		f.translatesAddresses = config.Bool("TranslateWANAddrs")
		f.add(liveAgent, object{
			"recursors":  anys(config.Texts("DNSRecursors")),
			"domain":     config.Text("DNSDomain"),
			"alt_domain": config.Text("DNSAltDomain"),
			"dns_config": object{
				"only_passing": config.Bool("DNSOnlyPassing"), "a_record_limit": config.Setting("DNSARecordLimit").Value(),
			},
			"default_intention_policy": config.Text("DefaultIntentionPolicy"), "acl": object{"enabled": config.Bool("ACLsEnabled"), "default_policy": policy},
		})
	}
	if strings.Contains(consul.NewObject(self).Object("Config").Text("Version"), "+ent") {
		f.notes = append(f.notes, droppedNote("agent", "", consul.Difference{
			Kind: "unread", Subject: "namespaces",
			Text: "only the token's own namespace and partition were read", Remedy: "import the others from their files",
		}))
	}
	return nil
}

func (f fetcher) entries(ctx context.Context) error {
	for _, kind := range entryKinds() {
		var entries []object
		err := f.get(ctx, "/v1/config/"+kind.name, &entries)
		if refusal, ok := errors.AsType[api.StatusError](err); ok && refusal.Code != http.StatusForbidden && isUnknownKind(refusal.Body) {
			if err = nil; kind.name == api.ServiceIntentions { // Consul versions before 1.9
				err = f.get(ctx, "/v1/connect/intentions", &entries)
			}
		}
		if err != nil {
			return err
		}
		for _, entry := range entries {
			f.add(fmt.Sprint(kind.name, "/", cmp.Or(entry["Name"], entry["DestinationName"], any(kind.name))), entry)
		}
	}
	return nil
}

func isUnknownKind(text string) bool {
	return strings.Contains(text, "invalid config entry kind") || strings.Contains(strings.ToLower(text), "enterprise")
}

// nodes converts each node's catalog entries into an agent configuration.
func (f fetcher) nodes(ctx context.Context) error {
	nodes, services, hidden, err := f.catalog(ctx)
	if err != nil {
		return err
	}
	if len(hidden) > 0 {
		return fmt.Errorf("the Consul agent is in %s and translates addresses, which hides the local ones of %s: import %s through one of its own agents",
			f.agentDatacenter, oneLine(shortList(hidden)), f.Datacenter)
	}
	var checks []liveCheck
	if err := f.get(ctx, "/v1/health/state/any", &checks); err != nil {
		return err
	}
	byNode := map[string]map[string][]liveCheck{}
	for _, c := range checks {
		put(byNode, c.Node, c.ServiceID, append(byNode[c.Node][c.ServiceID], c))
	}
	for i, n := range nodes {
		name := fmt.Sprint(n["Node"])
		node := &liveNode{name: name, record: n, services: services[i], checks: byNode[name]}
		f.documents = append(f.documents, node.document())
	}
	return nil
}

func (f fetcher) acls(ctx context.Context) error {
	var policies, roles []object
	err := cmp.Or(f.get(ctx, "/v1/acl/policies", &policies), f.get(ctx, "/v1/acl/roles", &roles))
	switch refusal, _ := errors.AsType[api.StatusError](err); {
	case refusal.Code == http.StatusUnauthorized: // ACLs are off
		return nil
	case refusal.Code == http.StatusForbidden:
		f.notes = append(f.notes, Note{Where: "acl", Effect: Dropped, Harmless: true, Text: `policies and roles were not read: the token lacks acl = "read"`})
		return nil
	case err != nil:
		return err
	}
	for _, policy := range policies {
		if err := f.get(ctx, fmt.Sprint("/v1/acl/policy/", policy["ID"]), &policy); err != nil {
			return err
		}
		f.add(fmt.Sprint("acl/policy/", policy["Name"]), policy)
	}
	for _, role := range roles {
		f.add(fmt.Sprint("acl/role/", role["Name"]), role)
	}
	f.notes = append(f.notes, Note{Where: "acl", Effect: Dropped, Harmless: true, Text: "tokens and auth methods are not imported: see meshctl token create"})
	return nil
}
