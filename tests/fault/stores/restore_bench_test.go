//go:build integration

package stores_test

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// TestRestoreTime measures how long one and three servers need to accept a deny after etcd is restored. The state is
// generated, for 1,000 hosts with 20 instances each. The servers share this process, and no agents are connected.
func TestRestoreTime(t *testing.T) {
	if !check.Full() {
		t.Skip("a benchmark for a quiet machine; run make bench-restore")
	}

	s := newSite(t)
	t.Run("seed", func(t *testing.T) {
		launchEtcd(t, t.TempDir()+"/data", s.host)
		check.NoError(t, s.run(t, stores.Block(stores.Etcd, []string{s.host}), func(*client.Client) {}))
		seedHosts(t, s.host)
		etcdctl(t, "--endpoints", stores.URL(stores.Etcd, s.host), "snapshot", "save", s.path("backup"))
	})

	took := map[int][]time.Duration{}
	for _, servers := range []int{1, 3, 3, 1, 1, 3} {
		if !t.Run(fmt.Sprint(servers), func(t *testing.T) { took[servers] = append(took[servers], s.timeRestore(t, servers)) }) {
			return
		}
	}

	slices.Sort(took[1])
	slices.Sort(took[3])
	one, three := took[1][1], took[3][1]
	t.Logf("one server: %v; three servers: %v; ratio of the medians: %.2f", took[1], took[3], three.Seconds()/one.Seconds())
	check.Target(t, "recovery of three servers", three, one*3/2)
}

func seedHosts(t *testing.T, etcdHost string) {
	t.Helper()

	engine := serve(t, running{stores.Etcd, []string{stores.URL(stores.Etcd, etcdHost)}}.endpoints(t, "meshd/")...)
	st := state.New(engine, slog.New(slog.DiscardHandler))
	go func() { _ = st.Run(t.Context()) }()

	for host := range 1000 {
		_, err := st.Update(t.Context(), func(tx *state.Tx) error { return putHost(tx, host) })
		check.NoError(t, err)
	}

	t.Logf("the state has %d keys", len(fresh(t, engine).Pairs))
	check.NoError(t, engine.Close())
}

// putHost writes a node, and its instances with their health and certificate records.
func putHost(tx *state.Tx, host int) error {
	node, now := catalog.Node{Name: fmt.Sprint("host-", host)}, time.Now().UTC()
	address := fmt.Sprintf("127.1.%d.%d", host/250, 1+host%250)

	var errs []error
	for i := range 20 {
		service := fmt.Sprint("service-", (host*20+i)%500)
		node.Services = append(node.Services, service)
		instance := catalog.Instance{
			Namespace: "default", Service: service, ID: service, Node: node.Name, MeshAddress: address + ":7443",
			Ports: []catalog.InstancePort{{Name: "http", Port: 8080}},
		}
		leaf := state.Leaf{ID: spiffe.Service("mesh.test", "default", service), Signed: now, Expires: now.Add(time.Hour)}
		errs = append(errs,
			state.Instances.Put(tx, instance.Key(), instance),
			state.InstanceStatuses.Put(tx, instance.Key(), catalog.InstanceStatus{Health: catalog.HealthPassing}),
			state.Leaves.Put(tx, state.LeafKey{Node: node.Name, Key: sha256.Sum256([]byte(node.Name + service))}, leaf))
	}

	status := catalog.NodeStatus{Address: address, FeatureLevel: catalog.FeatureLevel, Joined: now}

	return errors.Join(append(errs, state.Nodes.Put(tx, node.Name, node), state.NodeStatuses.Put(tx, node.Name, status))...)
}

// timeRestore returns the time from the start of the restored etcd until every server has accepted a deny.
func (s site) timeRestore(t *testing.T, servers int) time.Duration {
	t.Helper()

	original, restored := filepath.Join(t.TempDir(), "data"), filepath.Join(t.TempDir(), "data")
	etcdctl(t, "snapshot", "restore", s.path("backup"), "--data-dir", original)
	etcdctl(t, "snapshot", "restore", s.path("backup"), "--data-dir", restored)
	kill := launchEtcd(t, original, s.host)

	ctx, stop := context.WithTimeout(t.Context(), 3*time.Minute)
	var group sync.WaitGroup
	defer group.Wait()
	defer stop()

	var admins []*client.Client
	for i := range servers {
		text := fmt.Sprintf("trust_domain = \"mesh.test\"\nname = \"s%d\"\nbind = %q\ndata_dir = %q\ncluster_key_file = %q\n",
			i, loopback(), filepath.Join(t.TempDir(), "data"), s.path("cluster.key"))
		text += "snapshots { enabled = false }\n" + stores.Block(stores.Etcd, []string{s.host})

		var config server.Config
		check.NoError(t, manifest.DecodeConfig("server.hcl", []byte(text), &config))
		one := check.Must(server.New(config, slog.New(slog.DiscardHandler)))
		group.Go(func() {
			if err := one.Run(ctx); err != nil {
				t.Error(err)
			}
		})
		admins = append(admins, check.Must(client.New(client.Config{Address: "unix://" + one.AdminSocket()})))
	}
	denyOnEach(t, admins, "lost")
	kill()

	started := time.Now()
	launchEtcd(t, restored, s.host)
	denyOnEach(t, admins, "kept")

	return time.Since(started).Round(time.Millisecond)
}

func denyOnEach(t *testing.T, admins []*client.Client, source string) {
	t.Helper()

	for i, admin := range admins {
		spec := fmt.Appendf(nil, `{"source":%q,"destination":"service-%d","action":"deny"}`, source, i)
		eventually(t, "a deny", func(ctx context.Context) error {
			_, err := admin.Apply(ctx, client.ApplyRequest{Resources: []client.Resource{{Kind: client.KindIntention, Spec: spec}}})
			return err
		})
	}
}
