//go:build integration

package stores_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/e2e/conformance/rig"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// site is the files of one server, and a certificate that is good for it and its store.
//
// Tests that restart the server must not be parallel. It runs in this process, and a store that another test is launching holds
// copies of the old server's sockets and file locks between fork and exec.
type site struct {
	dir, host string
	tls       *tls.Config
}

func newSite(t *testing.T) site {
	t.Helper()
	s := site{dir: t.TempDir(), host: loopback()}
	check.NoError(t, ca.WriteClusterKey(s.path("cluster.key"), ca.GenerateClusterKey()))
	authority, err := rig.NewAuthority("store.test")
	check.NoError(t, err)
	template := rig.Template(spiffe.Server("store.test", "store"))
	template.IPAddresses = []net.IP{net.ParseIP(s.host), net.IPv4(127, 0, 0, 1)}
	cert, key, err := authority.Sign(template)
	check.NoError(t, err)
	pair, err := rig.PEM(cert, key)
	check.NoError(t, err)
	s.write(t, "pair.pem", string(pair))
	s.write(t, "roots.pem", string(authority.RootPEM()))
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority.RootPEM())
	s.tls = &tls.Config{
		RootCAs: roots, ClientCAs: roots, ClientAuth: tls.RequireAndVerifyClientCert,
		Certificates: []tls.Certificate{{Certificate: [][]byte{cert.Raw}, PrivateKey: key}},
	}
	return s
}

func (s site) path(name string) string { return filepath.Join(s.dir, name) }

func (s site) write(t *testing.T, name, text string) {
	t.Helper()
	check.NoError(t, os.WriteFile(s.path(name), []byte(text), 0o600))
}

func (s site) block(kind, url string, lines ...string) string {
	return fmt.Sprintf("store %q {\nendpoints = [%q]\nca_file = %q\ncertificate_file = %[4]q\nkey_file = %[4]q\n%s\n}\n",
		kind, url, s.path("roots.pem"), s.path("pair.pem"), strings.Join(lines, "\n"))
}

// run starts a server with a block, lets use use it, and stops it.
func (s site) run(t *testing.T, block string, use func(*client.Client)) error {
	t.Helper()
	var config server.Config
	text := fmt.Sprintf("trust_domain = \"mesh.test\"\nname = \"s\"\nbind = %q\ndata_dir = %q\ncluster_key_file = %q\n", s.host, s.path("data"), s.path("cluster.key"))
	if err := manifest.DecodeConfig("server.hcl", []byte(text+block), &config); err != nil {
		return err
	}
	one, err := server.New(config, slog.New(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn})))
	check.NoError(t, err)
	ctx, stop := context.WithTimeout(t.Context(), check.Timeout)
	defer stop()
	done := make(chan error, 1)
	go func() { done <- one.Run(ctx) }()
	select {
	case err := <-done:
		return fmt.Errorf("it did not start: %w", err)
	case <-one.Started():
	}
	admin, err := client.New(client.Config{Address: "unix://" + one.AdminSocket()})
	check.NoError(t, err)
	use(admin)
	stop()
	return <-done
}

func (s site) refuses(t *testing.T, block, want string) {
	t.Helper()
	err := s.run(t, block, func(*client.Client) {})
	if t.Log(err); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
		t.Errorf("%s\nwant an error with %q, and no secret", block, want)
	}
}

// works waits until the server leads, and replaces its state by a snapshot.
func works(t *testing.T, admin *client.Client) {
	t.Helper()
	eventually(t, "the server leads", func(ctx context.Context) error {
		all, err := admin.Members(ctx)
		if err == nil && !all.Members[0].Leader {
			err = fmt.Errorf("%+v", all)
		}
		return err
	})
	var snapshot strings.Builder
	_, err := admin.SaveSnapshot(t.Context(), &snapshot)
	check.NoError(t, err)
	_, err = admin.RestoreSnapshot(t.Context(), strings.NewReader(snapshot.String()))
	check.NoError(t, err)
}

// securedEtcd starts an etcd with TLS and a user meshd that has only the documented permissions. It returns the URL
// and root's client.
func (s site) securedEtcd(t *testing.T, flags ...string) (string, *clientv3.Client) {
	t.Helper()
	ctx := t.Context()
	url := "https://" + s.host + ":2379"
	command := append(stores.Command(stores.Etcd, s.path("etcd"), s.host, []string{s.host}), flags...)
	launch(t, append(command, "--listen-client-urls", url, "--advertise-client-urls", url,
		"--cert-file", s.path("pair.pem"), "--key-file", s.path("pair.pem"), "--trusted-ca-file", s.path("roots.pem"), "--client-cert-auth", "--bcrypt-cost", "4")...)
	root := etcdClient(t, clientv3.Config{Endpoints: []string{url}, TLS: s.tls, Username: "root", Password: "root"})
	must := func(_ any, err error) { t.Helper(); check.NoError(t, err) }
	for name, password := range map[string]string{"root": "root", "meshd": "hunter2"} {
		must(root.UserAdd(ctx, name, password))
		must(root.RoleAdd(ctx, name))
		must(root.UserGrantRole(ctx, name, name))
	}
	must(root.RoleGrantPermission(ctx, "meshd", "meshd/", clientv3.GetPrefixRangeEnd("meshd/"), clientv3.PermissionType(clientv3.PermReadWrite)))
	must(root.AuthEnable(ctx))
	return url, etcdClient(t, clientv3.Config{Endpoints: []string{url}, TLS: s.tls, Username: "root", Password: "root"})
}

// TestSecuredEtcd runs a server with TLS, and with no more rights than the documentation names.
func TestSecuredEtcd(t *testing.T) {
	s := newSite(t)
	url, root := s.securedEtcd(t)

	login := fmt.Sprintf("user = \"meshd\"\npassword_file = %q", s.path("password"))
	s.write(t, "password", "hunter2-wrong\n")
	s.refuses(t, s.block(stores.Etcd, url, login), "check user and password_file")
	s.write(t, "password", "hunter2\n")
	s.refuses(t, s.block(stores.Etcd, url, login, `prefix = "other"`), "needs readwrite permission on the prefix")
	check.NoError(t, s.run(t, s.block(stores.Etcd, url, login), func(admin *client.Client) {
		works(t, admin)
		s.write(t, "password", "hunter3")
		_, err := root.UserChangePassword(t.Context(), "meshd", "hunter3") // ends its tokens
		check.NoError(t, err)
		works(t, admin)
	}))
	s.refuses(t, s.block(stores.Etcd, url, login, `prefix = "meshd/typo"`), "should be in etcd, but it is empty")
	s.refuses(t, "", `no store "etcd" block`)
}

// TestSecuredConsulStandIn does the same on the stand-in for Consul, which only compares the token.
func TestSecuredConsulStandIn(t *testing.T) {
	s, inner := newSite(t), newStandIn()
	standIn := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("X-Consul-Token") != "right" {
			http.Error(w, "ACL not found", http.StatusForbidden)
			return
		}
		inner.ServeHTTP(w, r)
	}))
	standIn.TLS = s.tls
	standIn.StartTLS()
	t.Cleanup(standIn.Close)

	s.needsConsulToken(t, standIn.URL, "right")
}

// needsConsulToken checks that the server starts on the Consul at url only with this token.
func (s site) needsConsulToken(t *testing.T, url, token string) {
	t.Helper()
	block := s.block(stores.Consul, url, fmt.Sprintf("token_file = %q", s.path("token")))
	s.refuses(t, s.block(stores.Consul, url), "the token in token_file")
	s.write(t, "token", "hunter2\n")
	s.refuses(t, block, "the token in token_file")
	s.write(t, "token", token+"\n")
	check.NoError(t, s.run(t, block, func(admin *client.Client) { works(t, admin) }))
}

func TestLoneServerMigratesToConsulStandIn(t *testing.T) {
	testLoneServerMigrates(t, startStandIn(t))
}

// testLoneServerMigrates moves the state of one server through all stores, and then forgets a block.
func testLoneServerMigrates(t *testing.T, consul running) { //nolint:thelper // the body of two tests
	s, blocks := newSite(t), ""
	for _, r := range []running{start(t, stores.Etcd), consul} {
		blocks += fmt.Sprintf("store %q { endpoints = [%q] }\n", r.kind, r.urls[0])
	}
	clusters := map[string]bool{}
	for _, step := range [][2]string{{"", "raft"}, {blocks, "etcd"}, {blocks, "consul"}, {blocks + "bootstrap_expect = 1", "raft"}, {"", "raft"}, {blocks, "consul"}} {
		check.NoError(t, s.run(t, step[0], func(admin *client.Client) {
			_, err := admin.Migrate(t.Context(), step[1])
			check.NoError(t, err)
			works(t, admin)
			status, err := admin.Status(t.Context())
			check.NoError(t, err)
			if clusters[status.Cluster] = true; len(clusters) != 1 || status.Members[0].Store != strings.TrimPrefix(step[1], "raft") {
				t.Errorf("in %s: %+v", step[1], status)
			}
		}))
	}
	check.NoError(t, os.Remove(s.path("data/external-store")))
	s.refuses(t, "", `store "consul" is not in the configuration`)
}

// TestStoreLosesTheState follows docs/operations/stores.md after the keys were deleted. Nothing is lost.
func TestStoreLosesTheState(t *testing.T) {
	s, etcd := newSite(t), start(t, stores.Etcd)
	block := fmt.Sprintf("store \"etcd\" { endpoints = [%q] }\nsnapshots { enabled = false }", etcd.urls[0])
	ref, saved := client.Ref{Kind: client.KindNamespace, Parts: []string{"last"}}, []string{}
	check.NoError(t, s.run(t, block, func(admin *client.Client) {
		_, err := admin.Put(t.Context(), ref, []byte(`{"name":"last"}`), 0)
		check.NoError(t, err)
		_, err = etcd.endpoints(t, "")[0].Write(t.Context(), external.Write{Drop: "meshd/"})
		check.NoError(t, err)
		eventually(t, "a snapshot", func(context.Context) error {
			if saved, _ = filepath.Glob(s.path("data/snapshots/2*")); len(saved) == 0 {
				return os.ErrNotExist
			}
			return nil
		})
	}))
	s.refuses(t, block, "restore a snapshot")
	check.NoError(t, os.Remove(s.path("data/external-store")))
	check.NoError(t, s.run(t, block, func(admin *client.Client) {
		snapshot, err := os.ReadFile(saved[0])
		check.NoError(t, err)
		_, err = admin.RestoreSnapshot(t.Context(), strings.NewReader(string(snapshot)))
		check.NoError(t, err)
		_, err = admin.Get(t.Context(), ref)
		check.NoError(t, err)
	}))
}

func TestBadBlocks(t *testing.T) {
	s := newSite(t)
	at := fmt.Sprintf("endpoints = [\"https://%s:1\"]\n", s.host)
	for _, row := range [][3]string{
		{"etdc", at, "etcd"},
		{"etcd", "", "store.etcd.endpoints: missing"},
		{"etcd", strings.Replace(at, "https://", "", 1), "server.hcl:7: store.etcd.endpoints[0]"},
		{"etcd", strings.Replace(at, "//", "//root:hunter2@", 1), "only a scheme, host and port"},
		{"etcd", strings.Replace(at, "https", "http", 1) + `server_name = "etcd"`, "use https"},
		{"etcd", at + `prefix = "a/../b"`, "is not a valid path"},
		{"etcd", at + `user = "meshd"`, "must be set together"},
		{"etcd", at + fmt.Sprintf("ca_file = %q", s.path("cluster.key")), "no PEM or DER certificate"},
		{"etcd", at + "}\nstore \"etcd\" {", "specified twice"},
		{"consul", at + `prefix = "/meshd"`, "slash"},
		{"consul", at + `token_file = "hunter2"`, "absolute file path"},
	} {
		s.refuses(t, fmt.Sprintf("store %q {\n%s\n}\n", row[0], row[1]), row[2])
	}
}
