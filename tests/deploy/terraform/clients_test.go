//go:build integration

package terraform_test

import (
	"encoding/json"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
	"github.com/meshd/meshd/tests/fault/cluster"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/machines"
	"github.com/meshd/meshd/tests/testutil/meshtest"
)

// A site is a mesh, with a workspace in which any client can manage it.
type site struct {
	*workspace
	mesh *meshtest.Mesh
	api  *client.Client
	// readToken is the secret of a read-only API token, and reader is a client with that token.
	readToken string
	reader    *client.Client
}

// newSite starts a server from a directory of programs.
func newSite(t *testing.T, programs string) *site {
	t.Helper()

	return startSite(t, meshtest.Config{Programs: programs})
}

func startSite(t *testing.T, config meshtest.Config) *site {
	t.Helper()

	config.BootstrapToken = cluster.AdminToken
	mesh := meshtest.Start(t, config)
	server := mesh.Servers[0]
	roots := check.Must(server.API.Roots(t.Context()))

	address := server.Address()
	if config.Namespaces {
		address = forwardTo(t, server)
	}

	s := &site{workspace: newWorkspaceAt(t, roots, address), mesh: mesh, api: server.API}
	s.readToken = check.Must(s.api.CreateToken(t.Context(), client.TokenRequest{Policies: []string{"read-only"}})).Secret
	s.reader = check.Must(client.New(client.Config{Address: address, Roots: roots, Token: ca.NewSecret([]byte(s.readToken))}))

	collections := filepath.Join(s.dir, "ansible_collections", "meshd")
	check.NoError(t, os.MkdirAll(collections, 0o700))
	check.NoError(t, os.Symlink(check.Must(filepath.Abs("../../../ansible")), filepath.Join(collections, "mesh")))
	s.env = append(s.env, "ANSIBLE_COLLECTIONS_PATH="+s.dir, "ANSIBLE_NOCOLOR=1", "ANSIBLE_PIPELINING=1", "PYTHONDONTWRITEBYTECODE=1", "LC_ALL=C.UTF-8")

	return s
}

// forwardTo returns a loopback address for a server in another network namespace.
func forwardTo(t *testing.T, server *meshtest.Server) string {
	t.Helper()

	listener := machines.Loopback(t, "clients").Listen("127.0.0.1:0")

	go accept(listener, func(conn net.Conn) {
		upstream, err := server.Machine.Dial(server.Address())
		if err != nil {
			return // the client reports it
		}

		go func() {
			_, _ = io.Copy(upstream, conn) // ends when the client closes
			_ = upstream.Close()
		}()
		_, _ = io.Copy(conn, upstream)
	})

	return listener.Addr().String()
}

// accept handles and closes each connection, until the listener is closed.
func accept(listener net.Listener, handle func(net.Conn)) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}

		go func() {
			handle(conn)
			_ = conn.Close()
		}()
	}
}

// run runs a program that must succeed, and returns its output on one line.
func (s *site) run(token, program string, args ...string) string {
	s.t.Helper()

	cmd := exec.CommandContext(s.t.Context(), program, args...)
	cmd.Dir, cmd.Env = s.dir, append(slices.Clone(s.env), "MESH_TOKEN="+token)

	out, err := cmd.CombinedOutput()
	if err != nil {
		s.t.Fatalf("%s %q: %v\n%s", program, args, err, out)
	}

	return oneLine(string(out))
}

func oneLine(text string) string { return strings.Join(strings.Fields(text), " ") }

// plan runs terraform plan with the read-only token, and saves the plan as plan.bin.
func (s *site) plan(args ...string) string {
	s.t.Helper()

	readOnly := *s.workspace
	readOnly.env = append(slices.Clone(s.env), "MESH_TOKEN="+s.readToken)

	return oneLine(readOnly.must(append([]string{"plan", "-out=plan.bin"}, args...)...))
}

// configure replaces the Terraform configuration.
func (s *site) configure(resources []client.Resource) {
	config := export.NewTerraform(false)
	for _, r := range resources {
		check.NoError(s.t, config.Add(r))
	}

	s.write("main.tf", string(config.Bytes()))
}

// A task is the options of one mesh_resource task.
type task struct {
	State     string           `json:"state"`
	Resources []map[string]any `json:"resources"`
	Set       string           `json:"set,omitempty"`
	Prune     bool             `json:"prune,omitzero"`
}

func newTask(state string, resources []client.Resource) task {
	out := task{State: state, Resources: []map[string]any{}}

	for _, r := range resources {
		fields := map[string]any{"kind": r.Kind}
		if err := json.Unmarshal(r.Spec, &fields); err != nil {
			panic(err)
		}
		out.Resources = append(out.Resources, fields)
	}

	return out
}

// play runs a playbook. In check mode, it uses the read-only token.
func (s *site) play(checkMode bool, tasks ...task) string {
	s.t.Helper()

	var steps []map[string]task
	for _, one := range tasks {
		if len(one.Resources) > 0 {
			steps = append(steps, map[string]task{"meshd.mesh.mesh_resource": one})
		}
	}

	s.write("play.yml", string(check.Must(json.Marshal([]any{map[string]any{"hosts": "localhost", "gather_facts": false, "tasks": steps}}))))

	if checkMode {
		return s.run(s.readToken, "ansible-playbook", "--check", "play.yml")
	}

	return s.run(cluster.AdminToken, "ansible-playbook", "play.yml")
}

// parse returns the resources in an HCL manifest, with the kinds that others refer to first.
func parse(t *testing.T, hcl string) (all []client.Resource) {
	t.Helper()

	loaded, err := manifest.Load("test.hcl", []byte(hcl), export.Kinds())
	check.NoError(t, err)

	for _, kind := range client.Kinds() {
		for _, r := range loaded {
			if r.Kind == string(kind) {
				all = append(all, client.Resource{Kind: kind, Spec: r.JSON})
			}
		}
	}

	return all
}

func refOf(r client.Resource) client.Ref {
	forms := client.Forms()

	_, ref, err := forms[slices.IndexFunc(forms, func(f client.Form) bool { return f.Kind == r.Kind })].Full(r.Spec)
	if err != nil {
		panic(err)
	}

	return ref
}

// A transition leads from one configuration to the next.
type transition struct {
	after, written, removed []client.Resource
}

func newTransition(before, after []client.Resource) transition {
	c := transition{after: after}

	for _, r := range after {
		if !slices.ContainsFunc(before, func(old client.Resource) bool { return old.Kind == r.Kind && string(old.Spec) == string(r.Spec) }) {
			c.written = append(c.written, r)
		}
	}

	for _, old := range slices.Backward(before) {
		if !slices.ContainsFunc(after, func(r client.Resource) bool { return refOf(r).Path() == refOf(old).Path() }) {
			c.removed = append(c.removed, old)
		}
	}

	return c
}

func (c transition) removedRefs() (refs []client.Ref) {
	for _, r := range c.removed {
		refs = append(refs, refOf(r))
	}

	return refs
}

// A driver previews a transition with one client, and returns what the client shows. apply then makes the change with the same client.
type driver func(s *site, c transition) (shown string, apply func())

func viaAPI(s *site, c transition) (string, func()) {
	effect, err := s.reader.Preview(s.t.Context(), client.PreviewRequest{Resources: c.written, Delete: c.removedRefs()})
	check.NoError(s.t, err)

	return strings.Join(effect.Warnings(), " "), func() {
		if len(c.written) > 0 {
			_, err := s.api.Apply(s.t.Context(), client.ApplyRequest{Resources: c.written})
			check.NoError(s.t, err)
		}
		if len(c.removed) > 0 {
			_, err := s.api.DeleteAll(s.t.Context(), client.DeleteRequest{Resources: c.removedRefs()})
			check.NoError(s.t, err)
		}
	}
}

func viaMeshctl(s *site, c transition) (string, func()) {
	run := func(flags ...string) (out string) {
		for _, step := range []struct {
			command   string
			resources []client.Resource
		}{{"apply", c.written}, {"delete", c.removed}} {
			if len(step.resources) > 0 {
				s.write("change.hcl", check.Must(export.HCL(step.resources)))
				out += " " + s.run(cluster.AdminToken, cluster.Program("meshctl"), append([]string{step.command, "-f", "change.hcl"}, flags...)...)
			}
		}

		return out
	}

	return run("--dry-run"), func() { run() }
}

func viaTerraform(s *site, c transition) (string, func()) {
	s.configure(c.after)

	return s.plan(), func() { s.must("apply", "plan.bin") }
}

func viaAnsible(s *site, c transition) (string, func()) {
	tasks := []task{newTask("present", c.written), newTask("absent", c.removed)}

	return s.play(true, tasks...), func() { s.play(false, tasks...) }
}

var cutCaller = regexp.MustCompile(`\b(?:cuts|may cut) (\S+)(?: \([^)]*\))? →`)

// cutCallers returns the callers that a client's output reports as cut, in alphabetical order.
func cutCallers(shown string) (callers []string) {
	for _, match := range cutCaller.FindAllStringSubmatch(shown, -1) {
		callers = append(callers, match[1])
	}
	slices.Sort(callers)

	return slices.Compact(callers)
}
