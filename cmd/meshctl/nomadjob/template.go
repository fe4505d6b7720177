package nomadjob

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"text/template/parse"

	"github.com/meshd/meshd/internal/platform/nomad"
)

const (
	// maxActions bounds the recursion of the template parser.
	maxActions = 10_000
	// maxQuery bounds the length of a query that a template computes.
	maxQuery = 1024
	// anyName stands for a name that is known only at run time, but cannot select a datacenter or a peer.
	anyName = "name"
)

var (
	// localFunction matches the template functions that don't call Consul.
	localFunction = regexp.MustCompile(`^(and|or|not|eq|ne|lt|le|gt|ge|len|index|slice|call|html|js|urlquery|print(f|ln)?|` +
		`(sprig|spew)_\w+|(nomad|base64|by|contains|explode|mergeMap|parse|regex|split|to|trim)([A-Z]\w*)?|` +
		`env|mustEnv|envOrDefault|file|secrets?|pkiCert|scratch|executeTemplate|in|indent|loop|join|replaceAll|timestamp|sockaddr|` +
		`writeToFile|md5sum|sha256Hex|hmacSHA256Hex|add|subtract|multiply|divide|modulo|minimum|maximum)$`)
	nameVariable = regexp.MustCompile(`^(NOMAD_(\w+_NAME|\w+_ID|ALLOC_INDEX|NAMESPACE)|node\.unique\.name|attr\.unique\.(hostname|consul\.name))$`)
	onlyVariable = regexp.MustCompile(`^\s*\$\{[\w.]+\}\s*$`)
)

// A templateScan judges the calls in one template.
type templateScan struct {
	judge *judge
	in    string
	env   map[string]string
	// variables has the values of the template's variables. A value is "" if it is unknown.
	variables map[string]string
}

func (j *judge) template(in string, t nomad.Template, env map[string]string) {
	unknown := func(why string) {
		j.addGap(in, gap{reasonTemplate, fmt.Sprintf("the template for %s %s: check whether it reads Consul's KV store", t.DestPath, why)})
	}
	if t.EmbeddedTmpl == "" && t.SourcePath != "" || onlyVariable.MatchString(t.EmbeddedTmpl) {
		unknown("is not in the job")
		return
	}
	if len(t.EmbeddedTmpl) > 4*maxHCL || strings.Count(t.EmbeddedTmpl, cmp.Or(t.LeftDelim, "{{")) > maxActions {
		unknown("is too large")
		return
	}

	tree, all := parse.New("template"), map[string]*parse.Tree{}
	tree.Mode = parse.SkipFuncCheck
	if _, err := tree.Parse(t.EmbeddedTmpl, t.LeftDelim, t.RightDelim, all); err != nil {
		unknown("cannot be parsed")
		return
	}

	for _, name := range slices.Sorted(maps.Keys(all)) {
		s := templateScan{judge: j, in: in, env: env, variables: map[string]string{}}
		s.walk(all[name].Root)
	}
}

// walk judges the calls in a node. It returns the node's value, or "" if that is unknown.
func (s *templateScan) walk(node parse.Node) string {
	switch n := node.(type) {
	case *parse.StringNode:
		return n.Text
	case *parse.IdentifierNode:
		return s.call(n.Ident, nil)
	case *parse.PipeNode:
		return s.pipeline(n)
	case *parse.FieldNode:
		return fieldValue(n.Ident)
	case *parse.VariableNode:
		if len(n.Ident) > 1 {
			return fieldValue(n.Ident)
		}
		return s.variables[n.Ident[0]]
	case *parse.ListNode:
		for _, child := range n.Nodes {
			s.walk(child)
		}
	case *parse.ActionNode:
		s.pipeline(n.Pipe)
	case *parse.ChainNode:
		s.walk(n.Node)
	case *parse.TemplateNode:
		s.pipeline(n.Pipe)
	case *parse.IfNode:
		s.branch(n.BranchNode)
	case *parse.RangeNode:
		s.branch(n.BranchNode)
	case *parse.WithNode:
		s.branch(n.BranchNode)
	}
	return ""
}

// fieldValue recognizes the names in the results of other queries, as in {{ range services }}{{ service .Name }}.
func fieldValue(path []string) string {
	last := path[len(path)-1]
	if last == "Name" || last == "Node" {
		return anyName
	}
	return ""
}

func (s *templateScan) branch(b parse.BranchNode) {
	s.pipeline(b.Pipe)
	s.walk(b.List)
	if b.ElseList != nil {
		s.walk(b.ElseList)
	}
}

func (s *templateScan) pipeline(pipe *parse.PipeNode) (value string) {
	if pipe == nil {
		return ""
	}

	for i, command := range pipe.Cmds {
		var args []string
		for _, arg := range command.Args[1:] {
			args = append(args, s.walk(arg))
		}
		if i > 0 {
			args = append(args, value)
		}

		if function, ok := command.Args[0].(*parse.IdentifierNode); ok {
			value = s.call(function.Ident, args)
		} else {
			value = s.walk(command.Args[0])
		}
	}

	for _, variable := range pipe.Decl {
		name := variable.Ident[0]
		if previous, ok := s.variables[name]; ok && previous != value {
			s.variables[name] = "" // it depends on which branches run
		} else {
			s.variables[name] = value
		}
	}
	return value
}

// call judges a function call. It returns the result, or "" if that is unknown.
func (s *templateScan) call(name string, args []string) string {
	j, setting := s.judge, "template "+name

	switch name {
	case "key", "keyExists", "keyOrDefault", "ls", "safeLs", "tree", "safeTree":
		j.add(Needs, s.in, needKV, "a template reads Consul's KV store: "+keepServers)
	case "service", "services", "node", "nodes":
		if len(args) > 0 {
			s.query(name, args[0])
		}
	case "datacenters":
		j.add(nomad.Differs, s.in, setting, "lists only the agent's own datacenter and the peer meshes that list services for it")
	case "connect":
		j.add(nomad.Unsupported, s.in, setting, "Connect-native applications other than Traefik cannot call the mesh: use sidecar_service with upstreams instead")
	case "caLeaf", "caRoots":
		if name == "caLeaf" {
			j.add(Needs, s.in, needClients, "a template gets a service's key only with a workload identity, and if this setting lists the service")
		}
		j.add(Unevaluated, s.in, setting, "returns the mesh's certificates, whose identities differ from Consul's: test how the application uses them")
	case "peerings", "partitions", "exportedServices", "importedServices":
		j.add(nomad.Unsupported, s.in, setting, "Consul's peers and admin partitions are not supported: remove the call")
	case "env", "mustEnv", "print", "printf":
		return s.compute(name, args)
	default:
		if !localFunction.MatchString(name) {
			j.add(Unevaluated, s.in, setting, "this function could call Consul, or be a placeholder of a Jinja template")
		}
	}
	return ""
}

// compute evaluates the functions from which templates usually build queries.
func (s *templateScan) compute(name string, args []string) string {
	size := 0
	for _, arg := range args {
		size += len(arg)
	}
	if size == 0 || size > maxQuery || slices.Contains(args, "") {
		return ""
	}

	switch {
	case name == "print":
		return strings.Join(args, "")
	case name == "printf":
		text := strings.ReplaceAll(args[0], "%v", "%s")
		for _, arg := range args[1:] {
			text = strings.Replace(text, "%s", arg, 1)
		}
		return text
	case nameVariable.MatchString(args[0]):
		return anyName
	default:
		return s.env[args[0]]
	}
}

// query judges a catalog query of the form TAG.NAME?PARAMETERS@DATACENTER~NEAR|FILTER.
func (s *templateScan) query(function, query string) {
	setting := "template " + function

	if query == "" || len(query) > maxQuery || strings.ContainsAny(query, "%$") {
		s.judge.add(Unevaluated, s.in, setting, "the query is computed at run time, and may specify another datacenter or a peer")
		return
	}

	query, _, _ = strings.Cut(query, "|")
	query, near, _ := strings.Cut(query, "~")
	query, datacenter, _ := strings.Cut(query, "@")
	name, encoded, _ := strings.Cut(query, "?")

	s.judge.lookup(s.in, name)
	s.judge.datacenter(s.in, setting, datacenter, function)
	if near != "" {
		s.judge.add(nomad.Differs, s.in, setting, "results aren't sorted by round-trip time")
	}

	parameters, err := url.ParseQuery(encoded)
	if err != nil || parameters.Has("peer") || parameters.Has("sameness-group") || cmp.Or(parameters.Get("partition"), "default") != "default" {
		s.judge.add(nomad.Unsupported, s.in, setting, "Consul's peers and admin partitions are not supported: remove the call")
	}
}
