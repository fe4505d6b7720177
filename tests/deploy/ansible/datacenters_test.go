//go:build integration

package ansible_test

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// The tests have a network of their own, so the ports can be fixed.
const datacenterServer = `
trust_domain = "%[2]s.example.com"
bind         = "127.0.0.1"
advertise    = "127.0.0.1"
port         = 750%[3]d
peer_port    = 751%[3]d
data_dir     = "%[1]s/%[2]s"
admin_socket = "%[1]s/%[2]s.sock"
`

// startDatacenter starts a mesh of one server, whose admin socket is in dir.
func startDatacenter(t *testing.T, dir, name string, index int) *client.Client {
	t.Helper()

	config := filepath.Join(dir, name+".hcl")
	writeErr := os.WriteFile(config, fmt.Appendf(nil, datacenterServer, dir, name, index), 0o600)

	server := exec.CommandContext(t.Context(), filepath.Join(dir, "meshd"), "server", "--config", config)
	api, err := client.New(client.Config{Address: "unix://" + filepath.Join(dir, name+".sock")})
	if err := cmp.Or(writeErr, err, server.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = server.Wait() })

	check.Within(t, check.Timeout, name+" starts", func() string {
		if _, err := api.List(t.Context(), client.KindPeer, client.Selection{}); err != nil {
			return err.Error()
		}
		return ""
	})

	return api
}

func TestDatacenters(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()

	run := func(program string, args ...string) string {
		cmd := exec.CommandContext(t.Context(), program, args...)
		cmd.Env = append(os.Environ(), "ANSIBLE_COLLECTIONS_PATH="+dir, "ANSIBLE_HOME="+dir, "LC_ALL=C.UTF-8",
			"PATH="+dir+":"+os.Getenv("PATH"))

		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v\n%s", program, err, out)
		}
		return strings.Join(strings.Fields(string(out)), " ")
	}
	play := func(args ...string) string {
		return run(filepath.Join(distribution, "ansible-playbook"), append(args, "--extra-vars", "dir="+dir, "testdata/datacenters.yml")...)
	}

	check.NoError(t, programs.Install(dir, programs.Meshd, programs.Meshctl))
	run(filepath.Join(distribution, "ansible-galaxy"), "collection", "install", buildCollection(t, "v1.0.0"))

	dc1 := startDatacenter(t, dir, "dc1", 0)
	startDatacenter(t, dir, "dc2", 1)

	if out := play("--check"); !strings.Contains(out, "changed=4") {
		t.Errorf("check mode: %s", out)
	}
	if out := play(); !strings.Contains(out, "changed=4") || !strings.Contains(out, "meshctl intention align dc2:batch api") {
		t.Errorf("first run: %s", out)
	}

	check.Within(t, check.Timeout, "the datacenters are peered", func() string {
		peer, err := dc1.Get(t.Context(), client.Ref{Kind: client.KindPeer, Parts: []string{"dc2"}})
		if !strings.Contains(string(peer.Status), "connected") || !strings.Contains(string(peer.Spec), "listed_ranges") {
			return fmt.Sprint(string(peer.Spec), string(peer.Status), err)
		}
		return ""
	})

	if out := play(); !strings.Contains(out, "changed=0") {
		t.Errorf("second run: %s", out)
	}
}
