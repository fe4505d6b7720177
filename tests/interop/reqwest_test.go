//go:build integration

// Package interop_test runs clients and servers of other languages against the real
// programs. They are built from their own registries, which takes minutes the first
// time: make interop.
package interop_test

import (
	"context"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
)

// cargo builds a program of this folder into bin/interop and returns its path.
func cargo(t *testing.T, name string) string {
	t.Helper()
	target, err := filepath.Abs("../../bin/interop")
	if err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), "cargo", "build", "--locked", "--manifest-path", filepath.Join(name, "Cargo.toml"), "--target-dir", target)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("cargo, of Rust's toolchain, can't build %s: %v\n%s", name, err, out)
	}
	return filepath.Join(target, "debug", "interop-"+name)
}

// TestReqwest asks a server's API with the commonest HTTP client of Rust. Its TLS,
// rustls, is stricter about certificates than OpenSSL and Go.
func TestReqwest(t *testing.T) {
	program := cargo(t, "reqwest")
	dir := filepath.Join(t.TempDir(), "server")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s, err := server.New(server.Config{TrustDomain: "mesh.test", Name: "srv-1", DataDir: dir, Listener: listener}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	select {
	case <-s.Started():
	case err := <-done:
		done <- nil
		t.Fatal(err)
	}
	api, err := client.New(client.Config{Address: "unix://" + s.AdminSocket()})
	if err != nil {
		t.Fatal(err)
	}
	bundle, err := api.Roots(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	roots := filepath.Join(t.TempDir(), "roots.pem")
	if err := os.WriteFile(roots, bundle.PEM("mesh.test"), 0o600); err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), program, "https://"+listener.Addr().String()+"/v1/healthz", roots).CombinedOutput()
	if err != nil || !strings.HasPrefix(string(out), "200 OK") {
		t.Errorf("%v\n%s", err, out)
	}
}
