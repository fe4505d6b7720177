//go:build integration && (fault || recentconsul)

package stores_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/meshd/meshd/internal/failpoint"
	"github.com/meshd/meshd/tests/fault/stores"
	"github.com/meshd/meshd/tests/testutil/check"
)

func startRealConsul(t *testing.T) running {
	t.Helper()
	stores.RequireConsul(t, failpoint.Enabled)

	return start(t, stores.Consul)
}

func TestRealConsul(t *testing.T) {
	t.Parallel()
	runSuites(t, stores.Consul, startRealConsul)
}

func TestLoneServerMigratesToRealConsul(t *testing.T) {
	testLoneServerMigrates(t, startRealConsul(t))
}

// TestSecuredRealConsul runs a server with TLS, and with only the documented permissions.
func TestSecuredRealConsul(t *testing.T) {
	stores.RequireConsul(t, failpoint.Enabled)

	// Newer versions still accept these TLS keys, which are the only ones that Consul 1.8 knows.
	s := newSite(t)
	config := fmt.Sprintf(`
		ports { https = 8501 }
		ca_file = %q, cert_file = %[2]q, key_file = %[2]q, verify_incoming_https = true
		acl { enabled = true, default_policy = "deny", tokens { initial_management = "root" } }
	`, s.path("roots.pem"), s.path("pair.pem"))
	launch(t, stores.Command(stores.Consul, s.path("consul"), s.host, []string{s.host}, "-hcl", config)...)

	root, err := api.NewClient(&api.Config{Address: stores.URL(stores.Consul, s.host), Token: "root"})
	check.NoError(t, err)
	rules := fmt.Sprintf(`key_prefix "meshd/" { policy = "write" } session "m%s" { policy = "write" }`,
		strings.ReplaceAll(s.host, ".", "-"))
	eventually(t, "Consul takes a policy", func(context.Context) error {
		_, _, err := root.ACL().PolicyCreate(&api.ACLPolicy{Name: "meshd", Rules: rules}, nil)
		return err
	})
	token, _, err := root.ACL().TokenCreate(&api.ACLToken{Policies: []*api.ACLLink{{Name: "meshd"}}}, nil)
	check.NoError(t, err)

	s.needsConsulToken(t, "https://"+s.host+":8501", token.SecretID)
}
