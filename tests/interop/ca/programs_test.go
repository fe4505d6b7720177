//go:build integration

// Package ca_test runs the mesh's authorities and its login against other people's programs: step-ca, Vault, six TLS stacks and two
// OpenID providers. make interop-identity installs them.
package ca_test

import (
	"context"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
)

type object = map[string]any

// built returns a path below bin/interop, where builds are kept between runs.
func built(name string) string { return check.Must(filepath.Abs("../../../bin/interop/" + name)) }

func run(tb testing.TB, args ...string) string {
	tb.Helper()
	out, err := exec.CommandContext(tb.Context(), args[0], args[1:]...).CombinedOutput()
	if err != nil {
		tb.Fatalf("%s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return string(out)
}

func freeAddress() string { return check.Must(ports.Find()).String() }

func portOf(address string) string { return strings.TrimPrefix(address, "127.0.0.1:") }

func eventually(done func() bool) bool {
	for end := time.Now().Add(time.Minute); time.Now().Before(end); <-time.After(20 * time.Millisecond) {
		if done() {
			return true
		}
	}
	return false
}

// daemon starts a program with a home of its own and no other environment, and returns when it listens at address.
func daemon(tb testing.TB, address string, args ...string) (stop func()) {
	tb.Helper()
	var out strings.Builder
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Stdout, cmd.Stderr, cmd.Env = &out, &out, []string{"HOME=" + tb.TempDir()}
	if err := cmd.Start(); err != nil {
		tb.Fatal(err)
	}
	stop = sync.OnceFunc(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	})
	tb.Cleanup(stop)
	if !eventually(func() bool {
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil
	}) {
		stop()
		tb.Fatalf("%s does not listen:\n%s", args[0], out.String())
	}
	return stop
}

// mesh starts a server, and returns its address, a client of its admin socket, and a file with its roots.
func mesh(t *testing.T, config server.Config) (address string, admin *client.Client, roots string) {
	t.Helper()
	config.TrustDomain, config.Name, config.DataDir = catest.TrustDomain, "s1", filepath.Join(t.TempDir(), "s")
	config.Listener = check.Must(net.Listen("tcp", "127.0.0.1:0"))
	s := check.Must(server.New(config, slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelError}))))
	ended, end := context.WithCancelCause(context.WithoutCancel(t.Context()))
	go func() { end(s.Run(t.Context())) }()
	t.Cleanup(func() { <-ended.Done() })
	select {
	case <-s.Started():
	case <-ended.Done():
		t.Fatal(context.Cause(ended))
	}
	admin = check.Must(client.New(client.Config{Address: "unix://" + s.AdminSocket()}))
	return s.Address(), admin, write(t, check.Must(admin.Roots(t.Context())).PEM(catest.TrustDomain))
}

func write(tb testing.TB, data []byte) string {
	tb.Helper()
	path := filepath.Join(tb.TempDir(), "file")
	return check.Must(path, os.WriteFile(path, data, 0o600))
}
