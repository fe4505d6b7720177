//go:build integration

package stores_test

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/rejection"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/store/consulstore"
	"github.com/meshd/meshd/server/store/etcdstore"
	"github.com/meshd/meshd/server/store/external"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

// secretFile stands for a password or token file.
type secretFile struct{ atomic.Pointer[string] }

func (f *secretFile) read() string        { return *f.Load() }
func (f *secretFile) write(secret string) { f.Store(&secret) }

// callEverything calls each method that an endpoint has, and returns the errors by method.
func callEverything(ctx context.Context, endpoint external.Endpoint) map[string]error {
	errs := map[string]error{}

	_, errs["Read"] = endpoint.Read(ctx, "meta/")
	_, errs["Count"] = endpoint.Count(ctx, "meta/")
	_, errs["Write"] = endpoint.Write(ctx, external.Write{Ops: []store.Op{{Key: "k"}}})
	errs["Watch"] = endpoint.Watch(ctx, 1, func([]store.Commit) error { return nil })

	if etcd, ok := endpoint.(*etcdstore.Endpoint); ok {
		_, errs["Prune"] = etcd.Prune(ctx, "g/", 1, store.Check{Key: "k"})
		errs["CheckQuota"] = etcd.CheckQuota(ctx)
		_, _ = etcd.Space(ctx) // it falls back to the metrics
	}

	// Whether leases need a valid login depends on the store's version.
	_, _, _ = endpoint.Grant(ctx)
	_ = endpoint.Renew(ctx, "1")
	_ = endpoint.Revoke(ctx, "1")

	return errs
}

// expectBackoff checks that calls with a rejected secret fail as rejections, and cause at most one login a second.
func expectBackoff(t *testing.T, endpoint external.Endpoint, logins func() int) {
	t.Helper()

	before, started := logins(), time.Now()

	for range 10 {
		for method, err := range callEverything(t.Context(), endpoint) {
			if rejection.In(err) == nil {
				t.Fatalf("%s: got %v, want a rejection", method, err)
			}
		}
	}

	got := logins() - before
	if limit := 1 + int(time.Since(started).Seconds()); got < 1 || got > limit {
		t.Errorf("the store saw %d logins, want 1 to %d", got, limit)
	}
}

func TestEtcdLoginsBackOff(t *testing.T) {
	s := newSite(t)
	address, root := s.securedEtcd(t)

	var password secretFile

	endpoint := etcdstore.New(etcdstore.Config{
		URL: address, TLS: s.tls, Prefix: "meshd/", User: "meshd", Password: password.read,
	})
	t.Cleanup(func() { _ = endpoint.Close() })

	read := func(ctx context.Context) error {
		_, err := endpoint.Read(ctx, "meta/")
		return err
	}
	logins := func() int { return s.etcdLogins(t, address) }

	password.write("wrong from the start")
	expectBackoff(t, endpoint, logins)
	password.write("hunter2")
	check.NoError(t, read(t.Context()))

	check.Must(root.UserChangePassword(t.Context(), "meshd", "hunter3"))
	expectBackoff(t, endpoint, logins)
	password.write("hunter3")
	check.NoError(t, read(t.Context()))

	check.Must(root.UserChangePassword(t.Context(), "meshd", "a mistake"))
	expectBackoff(t, endpoint, logins)
	check.Must(root.UserChangePassword(t.Context(), "meshd", "hunter3"))
	eventually(t, "etcd accepts the unchanged password again", read)
}

// etcdLogins returns the number of Authenticate calls in etcd's metrics.
func (s site) etcdLogins(t *testing.T, address string) int {
	t.Helper()

	client := http.Client{Transport: &http.Transport{TLSClientConfig: s.tls, DisableKeepAlives: true}}
	response, err := client.Get(address + "/metrics")
	check.NoError(t, err)

	defer response.Body.Close() //nolint:errcheck // only read

	for line := range strings.Lines(string(check.Must(io.ReadAll(response.Body)))) {
		if strings.HasPrefix(line, `grpc_server_started_total{grpc_method="Authenticate"`) {
			return check.Must(strconv.Atoi(strings.Fields(line)[1]))
		}
	}

	t.Fatal("etcd doesn't count logins")

	return 0
}

// TestRealConsulLoginsBackOff counts the requests in a proxy, because Consul checks the token of each one.
func TestRealConsulLoginsBackOff(t *testing.T) {
	stores.RequireConsul(t, true) // the transactions are small

	s := newSite(t)
	acl := `acl { enabled = true, default_policy = "deny", tokens { initial_management = "root" } }`
	launch(t, stores.Command(stores.Consul, s.path("consul"), s.host, []string{s.host}, "-hcl", acl)...)

	address := stores.URL(stores.Consul, s.host)
	root := check.Must(api.NewClient(&api.Config{Address: address, Token: "root"}))

	eventually(t, "Consul accepts a policy", func(context.Context) error {
		policy := api.ACLPolicy{Name: "keys", Rules: `key_prefix "meshd/" { policy = "write" }`}
		_, _, err := root.ACL().PolicyCreate(&policy, nil)

		return err
	})

	var (
		requests atomic.Int64
		token    secretFile
	)

	proxy := httputil.NewSingleHostReverseProxy(check.Must(url.Parse(address)))
	counter := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests.Add(1)
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(counter.Close)

	endpoint := check.Must(consulstore.New(consulstore.Config{URL: counter.URL, Prefix: "meshd/", Token: token.read}))
	t.Cleanup(func() { _ = endpoint.Close() })

	token.write("wrong-from-the-start")

	for range 2 {
		expectBackoff(t, endpoint, func() int { return int(requests.Load()) })

		created, _, err := root.ACL().TokenCreate(&api.ACLToken{Policies: []*api.ACLLink{{Name: "keys"}}}, nil)
		check.NoError(t, err)
		token.write(created.SecretID)

		// A missing permission must not hold up the requests that the token allows.
		if _, _, err := endpoint.Grant(t.Context()); rejection.In(err) == nil {
			t.Errorf("creating a session without permission: got %v, want a rejection", err)
		}

		check.Must(endpoint.Read(t.Context(), "meta/"))
		check.Must(root.ACL().TokenDelete(created.AccessorID, nil))
	}
}
