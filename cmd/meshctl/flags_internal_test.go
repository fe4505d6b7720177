package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/tests/testutil/check"
)

// marker is in every value that the test gives to a global flag. A command that honors the flag sends, prints or saves it.
const marker = "marker"

// flagInvocation returns the arguments with which the test runs a command: those of its first example, unless it names files or hosts, or
// has no unqualified name.
func flagInvocation(c *cobra.Command, dir string) []string {
	manifest, secret := filepath.Join(dir, "mesh.hcl"), filepath.Join(dir, "secret")

	own, listed := map[string]string{
		"apply":                "-f " + manifest,
		"diff":                 "-f " + manifest,
		"validate":             "--services -f " + manifest, // its output for manifests has no names
		"adopt":                "api",
		"can-i":                "read services",
		"ca rotate":            "--dry-run",
		"ca abort":             "--dry-run",
		"nodes deny":           "vm-017 web",
		"ingress certificates": "edge",
		"intention plan":       "-f " + manifest,
		"peers join":           "site-a --token-file " + secret,
		"snapshot restore":     secret,
		"snapshot inspect":     secret,
		"snapshot save":        filepath.Join(dir, "snapshot"),
		"audit verify":         secret + " --cluster-key " + secret,
		"operator keygen":      filepath.Join(dir, "key"),
		"man":                  filepath.Join(dir, "man"),
		"login":                "unix://" + filepath.Join(dir, "s") + " --name test",
		"run":                  "--as report --dry-run -- " + os.Args[0],
	}[cli.CommandName(c)]
	if listed {
		return strings.Fields(cli.CommandName(c) + " " + own)
	}

	for _, args := range invocations(c.Example) {
		if found, _, err := newTree().Find(args); err == nil && found.CommandPath() == c.CommandPath() {
			return args
		}
	}

	return nil // TestExamplesParse reports it
}

// A flagRun is one run of a command against a stand-in for the servers and the agent, which responds with empty objects.
type flagRun struct {
	stdout, stderr bytes.Buffer
	err            error
	// rejected is set if checkFlags stopped the command, and sent if a request contained the marker.
	rejected bool
	sent     atomic.Bool
}

func runWithFlag(t *testing.T, c *cobra.Command, dir string, flags ...string) *flagRun {
	t.Helper()

	ctx, cancel := context.WithTimeout(t.Context(), check.Timeout)
	defer cancel()

	run, socket := &flagRun{}, filepath.Join(dir, "s")

	var requests atomic.Int32

	standIn := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if dump, _ := httputil.DumpRequest(r, true); bytes.Contains(dump, []byte(marker)) {
			run.sent.Store(true)
		}

		// A command that polls or streams would never finish.
		if requests.Add(1) > 8 || run.sent.Load() {
			cancel()
		}

		if strings.HasPrefix(r.URL.Path, "/v1/nodes/") {
			_, _ = io.WriteString(w, `{"spec": {"name": "vm-017", "services": ["*"]}}`)
		} else {
			_, _ = io.WriteString(w, "{}")
		}
	})}

	listener := check.Must((&net.ListenConfig{}).Listen(ctx, "unix", socket))
	go standIn.Serve(listener) //nolint:errcheck // it ends with Close
	defer standIn.Close()      //nolint:errcheck // nothing is left to serve
	defer listener.Close()     //nolint:errcheck // Serve may not have started

	args := flagInvocation(c, dir)
	if c.Flags().Lookup("agent-socket") != nil {
		flags = append(flags, "--agent-socket="+socket)
	}

	env := map[string]string{"HOME": dir, "MESH_ADDR": "unix://" + socket}
	a := &cli.App{In: strings.NewReader("a.stand-in.jwt"), Env: func(name string) string { return env[name] }}
	a.Attach(&run.stdout, &run.stderr)

	root := rootCommand(a)
	checks := root.PersistentPreRunE
	root.PersistentPreRunE = func(c *cobra.Command, args []string) error {
		err := checks(c, args)
		if run.rejected = err != nil; !run.rejected && actsOnThisMachine(c) {
			return errNotRun
		}

		return err
	}

	end := slices.Index(append(slices.Clone(args), "--"), "--")
	root.SetArgs(slices.Insert(args, end, flags...))
	run.err = root.ExecuteContext(a.Intercept(ctx))

	return run
}

var errNotRun = errors.New("not run")

// actsOnThisMachine reports whether a command would use systemd, the firewall, Consul or other parts of the machine that runs the test.
func actsOnThisMachine(c *cobra.Command) bool {
	return isUnder(c, "capture", "debug", "import", "operator restart", "wait")
}

func TestEveryCommandHonorsOrRejectsEachGlobalFlag(t *testing.T) {
	t.Parallel()

	for _, listed := range walk(newTree()) {
		if !doesWork(listed) {
			continue
		}

		name := cli.CommandName(listed)

		t.Run(name, func(t *testing.T) {
			t.Parallel()

			tree := newTree() // cobra changes a tree when it looks up flags
			c, _, _ := tree.Find(strings.Fields(name))

			dir := check.Must(os.MkdirTemp("", "flags")) //nolint:usetesting // a socket's path must be short
			defer os.RemoveAll(dir)                      //nolint:errcheck // a temporary directory

			check.NoError(t, os.WriteFile(filepath.Join(dir, "mesh.hcl"), []byte(`intention "web" "api" { action = "allow" }`), 0o600))
			check.NoError(t, os.WriteFile(filepath.Join(dir, "secret"), []byte("secret"), 0o600))

			tree.PersistentFlags().VisitAll(func(f *pflag.Flag) {
				if c.LocalNonPersistentFlags().Lookup(f.Name) == nil { // otherwise, the command defines its own
					checkGlobalFlag(t, c, dir, f.Name)
				}
			})
		})
	}
}

func checkGlobalFlag(t *testing.T, c *cobra.Command, dir, flag string) {
	t.Helper()

	value, known := map[string]string{
		"addr":       "unix://" + filepath.Join(dir, marker),
		"ca-cert":    filepath.Join(dir, marker),
		"token-file": filepath.Join(dir, marker),
		"context":    marker,
		"namespace":  marker,
		"output":     "json",
	}[flag]
	if !known {
		t.Fatalf("the test has no value for --%s", flag)
	}

	if flag == "addr" && isUnder(c, "snapshot restore") {
		value = "invalid://" + marker // it connects only after it has read a real snapshot
	}

	check.NoError(t, os.RemoveAll(filepath.Join(dir, ".config")))

	run := runWithFlag(t, c, dir, "--"+flag+"="+value)
	if run.rejected || errors.Is(run.err, errNotRun) {
		return
	}

	printed := run.stdout.String() + run.stderr.String()
	if run.err != nil {
		printed += run.err.Error()
	}

	if flag == "output" {
		if !isJSONStream(run.stdout.Bytes()) {
			t.Errorf("-o json is ignored: %s", printed)
		}

		return
	}

	if saved, err := os.ReadFile(filepath.Join(dir, ".config", "meshctl", "config.hcl")); err == nil {
		printed += string(saved)
	}

	refused := cli.ExitCode(run.err) == cli.ExitUsage && strings.Contains(printed, "--"+flag)
	if !refused && !run.sent.Load() && !strings.Contains(printed, marker) {
		t.Errorf("--%s is neither honored nor rejected (see usableGlobalFlags): %s", flag, printed)
	}
}

func isJSONStream(data []byte) bool {
	for decoder := json.NewDecoder(bytes.NewReader(data)); ; {
		if err := decoder.Decode(new(any)); err != nil {
			return errors.Is(err, io.EOF)
		}
	}
}
