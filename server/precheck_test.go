package server_test

import (
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/vip"
	"github.com/meshd/meshd/tests/testutil/ports"
)

// TestCheck: what would keep a server from starting is known before, all of it at once,
// and nothing is made by looking.
func TestCheck(t *testing.T) {
	t.Parallel()
	heldPort := ports.Free(t)
	held, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", heldPort))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = held.Close() })
	secrets := t.TempDir()
	key := filepath.Join(secrets, "cluster.key")
	if err := ca.WriteClusterKey(key, ca.GenerateClusterKey()); err != nil {
		t.Fatal(err)
	}
	token := func(mode fs.FileMode) string {
		path := filepath.Join(secrets, mode.String())
		if err := os.WriteFile(path, []byte(strings.Repeat("0123456789abcdef", 4)), mode); err != nil {
			t.Fatal(err)
		}
		return path
	}
	for name, row := range map[string]struct {
		config server.Config
		says   []string
	}{
		"all there":                 {server.Config{ClusterKeyFile: key, BootstrapTokenFile: token(0o600)}, nil},
		"secrets of systemd":        {server.Config{ClusterKeyFile: key, BootstrapTokenFile: token(0o440)}, nil},
		"secrets of Docker":         {server.Config{ClusterKeyFile: key, BootstrapTokenFile: token(0o444)}, nil},
		"a careless file":           {server.Config{BootstrapTokenFile: token(0o644)}, []string{"chmod 0600"}},
		"neither key nor token":     {server.Config{ClusterKeyFile: "/nonexistent/key", BootstrapTokenFile: "/nonexistent/token"}, []string{"/nonexistent/key", "/nonexistent/token"}},
		"no token, none is read":    {server.Config{ClusterKeyFile: key, RetryJoin: []string{"127.0.0.1"}, BootstrapTokenFile: "/nonexistent/token"}, nil},
		"a port of another process": {server.Config{Port: heldPort}, []string{"address already in use"}},
		"no place for snapshots":    {server.Config{Snapshots: server.Snapshots{Dir: key + "/snapshots"}}, []string{"snapshots.dir", key}},
		"a state that others read":  {server.Config{DataDir: secrets}, []string{"chmod 0700"}},
		"a virtual address":         {server.Config{Advertise: "10.1.2.3", VirtualAddresses: vip.Config{IPv4: "10.1.0.0/16"}}, []string{"contains this server's address 10.1.2.3"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := row.config
			c.TrustDomain, c.Name, c.Bind = "mesh.test", "s1", "127.0.0.1"
			if c.DataDir == "" {
				c.DataDir = filepath.Join(t.TempDir(), "server")
			}
			if c.Port == 0 {
				c.Port = ports.Free(t)
			}
			c.PeerPort = ports.Free(t)
			err := server.Check(t.Context(), c)
			if (err != nil) != (row.says != nil) {
				t.Fatalf("%v, want %q", err, row.says)
			}
			for _, text := range row.says {
				if !strings.Contains(err.Error(), text) {
					t.Errorf("%v does not tell %s", err, text)
				}
			}
			if _, err := os.Stat(c.DataDir); err == nil && c.DataDir != secrets {
				t.Error("the state directory was made")
			}
		})
	}
}
