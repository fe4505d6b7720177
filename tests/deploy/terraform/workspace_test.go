//go:build integration

// Package terraform_test runs the provider with the real Terraform, against real servers.
package terraform_test

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/tests/fault/cluster"
)

func TestMain(m *testing.M) {
	os.Exit(cluster.Main(m, "cmd/terraform-provider-mesh")) //nolint:forbidigo // TestMain is the main of a test
}

// A workspace is a folder with a configuration and its state.
type workspace struct {
	t   *testing.T
	dir string
	env []string
}

const required = `terraform {
  required_providers { mesh = { source = "registry.terraform.io/meshd/mesh" } }
}
`

// newWorkspace returns a folder whose provider is the one of this tree, and knows the
// servers by the environment.
func newWorkspace(t *testing.T, c *cluster.Cluster) *workspace {
	t.Helper()
	var addresses []string
	for _, s := range c.Servers {
		addresses = append(addresses, s.Address+":7400")
	}
	return newWorkspaceAt(t, c.Roots, addresses...)
}

// newWorkspaceAt is like newWorkspace, for any servers that accept cluster.AdminToken.
func newWorkspaceAt(t *testing.T, bundle ca.Bundle, addresses ...string) *workspace {
	t.Helper()
	w := &workspace{t: t, dir: t.TempDir()}
	bin := filepath.Dir(cluster.Program("terraform-provider-mesh"))
	w.write("cli.tfrc", fmt.Sprintf("provider_installation {\n  dev_overrides { \"registry.terraform.io/meshd/mesh\" = %q }\n  direct {}\n}\n", bin))
	w.write("versions.tf", required)
	var roots strings.Builder
	for _, domain := range bundle.TrustDomains() {
		roots.Write(bundle.PEM(domain))
	}
	w.write("roots.pem", roots.String())
	w.env = append(os.Environ(), "HOME="+w.dir, "CHECKPOINT_DISABLE=1", "TF_IN_AUTOMATION=1", "TF_CLI_CONFIG_FILE="+filepath.Join(w.dir, "cli.tfrc"),
		"MESH_ADDR="+strings.Join(addresses, ","), "MESH_CACERT="+filepath.Join(w.dir, "roots.pem"), "MESH_TOKEN="+cluster.AdminToken)
	return w
}

func (w *workspace) write(name, text string) {
	w.t.Helper()
	if err := os.WriteFile(filepath.Join(w.dir, name), []byte(text), 0o600); err != nil {
		w.t.Fatal(err)
	}
}

// copy puts a file of testdata into the workspace.
func (w *workspace) copy(name string) {
	w.t.Helper()
	data, err := os.ReadFile(filepath.Join("testdata", name))
	if err != nil {
		w.t.Fatal(err)
	}
	w.write(name, string(data))
}

// try runs terraform, and returns what it printed and its exit code.
func (w *workspace) try(args ...string) (string, int) {
	w.t.Helper()
	ctx, cancel := context.WithTimeout(w.t.Context(), 5*time.Minute)
	defer cancel()
	if !slices.Contains([]string{"show", "providers", "state", "version"}, args[0]) {
		args = append([]string{args[0], "-no-color"}, args[1:]...)
	}
	cmd := exec.CommandContext(ctx, cmp.Or(os.Getenv("TERRAFORM"), "terraform"), args...)
	cmd.Dir, cmd.Env = w.dir, w.env
	out, err := cmd.CombinedOutput()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		return string(out), exit.ExitCode()
	} else if err != nil {
		w.t.Fatalf("terraform %s: %v", strings.Join(args, " "), err)
	}
	return string(out), 0
}

func (w *workspace) must(args ...string) string {
	w.t.Helper()
	out, code := w.try(args...)
	if code != 0 {
		w.t.Fatalf("terraform %s: exit %d\n%s", strings.Join(args, " "), code, out)
	}
	return out
}

// unchanged demands that a plan has nothing to do.
func (w *workspace) unchanged(when string) {
	w.t.Helper()
	if out, code := w.try("plan", "-detailed-exitcode"); code != 0 {
		w.t.Errorf("%s, a plan is not empty: exit %d\n%s", when, code, out)
	}
}

// planned returns what a plan would do to each resource: "create", "update", "delete,create",
// or "no-op".
func (w *workspace) planned() map[string]string {
	w.t.Helper()
	w.must("plan", "-out=plan.bin")
	var plan struct {
		Changes []struct {
			Address string
			Mode    string
			Change  struct{ Actions []string }
		} `json:"resource_changes"`
	}
	w.decode(&plan, "show", "-json", "plan.bin")
	all := map[string]string{}
	for _, c := range plan.Changes {
		if c.Mode == "managed" {
			all[c.Address] = strings.Join(c.Change.Actions, ",")
		}
	}
	return all
}

func (w *workspace) decode(into any, args ...string) {
	w.t.Helper()
	out := w.must(args...)
	if err := json.Unmarshal([]byte(out[strings.IndexByte(out, '{'):]), into); err != nil {
		w.t.Fatalf("terraform %s: %v\n%s", strings.Join(args, " "), err, out)
	}
}

// ids returns the ID of each resource in the state.
func (w *workspace) ids() map[string]string {
	w.t.Helper()
	var state struct {
		Values struct {
			Root struct {
				Resources []struct {
					Address, Mode string
					Values        struct{ ID string }
				}
			} `json:"root_module"`
		}
	}
	w.decode(&state, "show", "-json")
	all := map[string]string{}
	for _, r := range state.Values.Root.Resources {
		if r.Mode == "managed" {
			all[r.Address] = r.Values.ID
		}
	}
	return all
}

// multiply makes n of the state's only instance, with other numbers in place of 0. Terraform
// itself takes minutes to create so many.
func (w *workspace) multiply(n int) {
	w.t.Helper()
	data, err := os.ReadFile(filepath.Join(w.dir, "terraform.tfstate"))
	if err != nil {
		w.t.Fatal(err)
	}
	var state map[string]json.RawMessage
	var resources []map[string]json.RawMessage
	if err := errors.Join(json.Unmarshal(data, &state), json.Unmarshal(state["resources"], &resources)); err != nil {
		w.t.Fatal(err)
	}
	for _, r := range resources {
		var instances []json.RawMessage
		if err := json.Unmarshal(r["instances"], &instances); err != nil || len(instances) != 1 {
			w.t.Fatalf("%d instances, %v", len(instances), err)
		}
		var one bytes.Buffer
		if err := json.Compact(&one, instances[0]); err != nil {
			w.t.Fatal(err)
		}
		all := make([]string, n)
		for i := range all {
			all[i] = strings.NewReplacer(`"index_key":0`, fmt.Sprintf(`"index_key":%d`, i), "web-0", fmt.Sprintf("web-%d", i)).Replace(one.String())
		}
		r["instances"] = json.RawMessage("[" + strings.Join(all, ",") + "]")
	}
	if state["resources"], err = json.Marshal(resources); err != nil {
		w.t.Fatal(err)
	}
	if data, err = json.Marshal(state); err != nil {
		w.t.Fatal(err)
	}
	w.write("terraform.tfstate", string(data))
}
