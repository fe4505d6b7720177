//go:build integration

package ca_test

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/ca/vault"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/nomadrig"
)

// realVault is one process. Each CA is a mount in it.
type realVault struct {
	testing.TB
	url, rootToken, unsealKey string
	mount                     string
	pki                       *catest.PKI
}

type vaultAnswer struct {
	Keys      []string
	RootToken string `json:"root_token"`
	Auth      struct {
		Token string `json:"client_token"`
	}
	Data struct {
		TTL      int
		SecretID string `json:"secret_id"`
	}
}

func (v realVault) write(path string, body object) (answer vaultAnswer) {
	v.Helper()
	req := check.Must(http.NewRequest(http.MethodPut, v.url+"/v1/"+path, bytes.NewReader(check.Must(json.Marshal(body)))))
	req.Header.Set("X-Vault-Token", v.rootToken)
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		v.Fatal(err)
	}
	data := check.Must(check.Must(io.ReadAll(resp.Body)), resp.Body.Close())
	if resp.StatusCode >= 300 || len(data) > 0 && json.Unmarshal(data, &answer) != nil {
		v.Fatalf("%s: %s %s", path, resp.Status, data)
	}
	return answer
}

func startVault(t *testing.T) catest.Starter {
	t.Helper()
	address := freeAddress()
	program, err := nomadrig.Program("vault")
	check.NoError(t, err)

	daemon(t, address, program, "server", "-config", write(t, fmt.Appendf(nil,
		"disable_mlock = true\nstorage \"inmem\" {}\nlistener \"tcp\" {\naddress = %q\ntls_disable = true\n}\n", address)))
	v := realVault{TB: t, url: "http://" + address}
	made := v.write("sys/init", object{"secret_shares": 1, "secret_threshold": 1})
	v.rootToken, v.unsealKey = made.RootToken, made.Keys[0]
	v.setSealed(false)
	v.write("sys/auth/approle", object{"type": "approle"})
	return v.newCA
}

func (v realVault) setSealed(sealed bool) {
	if sealed {
		v.write("sys/seal", nil)
	} else {
		v.write("sys/unseal", object{"key": v.unsealKey})
	}
}

func (v realVault) newCA(tb testing.TB, o catest.Options) *catest.Server {
	tb.Helper()
	v.TB, v.mount, v.pki = tb, strings.ToLower(rand.Text()), catest.NewPKI(tb, o)
	v.write("sys/mounts/"+v.mount, object{"type": "pki"})
	bundle := append(check.Must(os.ReadFile(v.pki.Intermediate.KeyFile)), ca.Chain{v.pki.Intermediate.Cert, v.pki.Root.Cert}.PEM()...)
	v.write(v.mount+"/config/ca", object{"pem_bundle": string(bundle)})
	role := object{
		"key_type": "ec", "require_cn": false, "use_csr_sans": o.Unfit, "allowed_uri_sans": "spiffe://" + catest.TrustDomain + "/*",
		"max_ttl": o.MaxTTL().String(), "no_store": true,
	}
	if !o.Frugal { // that of docs/operations/authorities.md
		role["key_usage"], role["basic_constraints_valid_for_non_ca"], role["not_before_duration"] = "DigitalSignature", true, "5m"
		role["allowed_domains"], role["allow_subdomains"] = "mesh,example.com", true
	}
	v.write(v.mount+"/roles/meshd", role)
	v.write("sys/policies/acl/"+v.mount, object{"policy": `path "` + v.mount + `/sign/meshd" { capabilities = ["update"] }`})
	return &catest.Server{PKI: v.pki, SetAway: v.setSealed, Tokens: v, Config: provider.Config{Provider: provider.Vault, Vault: &vault.Config{
		Address: v.url, RootFile: v.pki.Root.CertFile, Mount: v.mount, Role: "meshd", TokenFile: v.pki.Write("token", []byte(v.token())),
	}}}
}

func (v realVault) token() string {
	return v.write("auth/token/create", object{"policies": []string{v.mount}, "ttl": "1h"}).Auth.Token
}

func (v realVault) Aged() string {
	token := v.token()
	v.write("auth/token/renew", object{"token": token, "increment": "1m"})
	return token
}

func (v realVault) Left(token string) time.Duration {
	return time.Duration(v.write("auth/token/lookup", object{"token": token}).Data.TTL) * time.Second
}

func (v realVault) AppRole() vault.AppRole {
	v.write("auth/approle/role/meshd", object{"role_id": "meshd", "token_policies": v.mount, "token_ttl": "1h"})
	secret := v.write("auth/approle/role/meshd/secret-id", nil).Data.SecretID
	return vault.AppRole{RoleID: "meshd", SecretIDFile: v.pki.Write("secret-id", []byte(secret))}
}

func (v realVault) RevokeLogins() {
	v.write("sys/leases/revoke-prefix/auth/approle", object{"sync": true})
}

func TestVault(t *testing.T) {
	start := startVault(t)
	catest.RunExternal(t, start)
	catest.RunVaultTokens(t, start)
}
