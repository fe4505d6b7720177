//go:build integration

package databases_test

import (
	"crypto/x509"
	"encoding/pem"
	"os"
	"strings"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/tests/testutil/check"
)

// startPostgres runs the recipe for a single database, and returns the application's connection string.
func startPostgres(t *testing.T, o options, schema string) (*mesh, string) {
	t.Helper()
	o.members = 1
	m, r := newMesh(t, o), readRecipe(t, "A single database")
	db := m.db[0]
	r.define("services.d/db.hcl", db)
	r.define("services.d/shop.hcl", m.app)
	data := postgres.home + "/data"
	db.must(postgres, "initdb", "--no-sync", "--auth-local=peer", "--auth-host=scram-sha-256", "--pgdata", data)
	db.start("postgres", postgres, "postgres", "-D", data, "-c", "listen_addresses=127.0.0.1")
	db.await("", postgres, psql("postgres", "SELECT 1")...)
	db.createShopDatabase(schema)
	m.awaitRegistered("db")
	m.apply(r.text("db.hcl"))
	m.app.await("shop", shop, psql(r.connectionString(), "SELECT current_user")...)
	return m, r.connectionString()
}

// TestPostgresGateway connects psql, with full certificate verification, to a gateway that routes by server name.
func TestPostgresGateway(t *testing.T) {
	t.Parallel()
	m, _ := startPostgres(t, options{}, postgresSchema)
	r, pki, key := readRecipe(t, "PostgreSQL behind a gateway"), catest.NewPKI(t, catest.Options{}), check.Must(ca.GenerateKey())
	cert := pki.Root.Sign(&x509.Certificate{
		DNSNames: []string{"orders.example.com", "other.example.com"}, NotBefore: pki.Root.Cert.NotBefore, NotAfter: pki.Root.Cert.NotAfter,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}, key.Public())
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: check.Must(x509.MarshalPKCS8PrivateKey(key))})
	m.app.put("/etc/meshd/gateways/default/edge/databases.pem", string(ca.Chain{cert}.PEM())+string(keyPEM), 0o600)
	r.define("services.d/edge.hcl", m.app)
	m.apply(r.text("edge.hcl"))

	db := m.db[0] // the gateway's clients come from its own address
	db.must(postgres, "sh", "-c", "echo 'host shop shop "+db.Address+"/32 scram-sha-256' >>"+postgres.home+"/data/pg_hba.conf")
	db.must(postgres, psql("postgres", "SELECT pg_reload_conf()")...)

	outside := m.server // it has no agent or proxy
	outside.put("/etc/hosts", m.app.Address+" orders.example.com other.example.com\n", 0o644)
	outside.put(shop.home+"/.postgresql/root.crt", string(check.Must(os.ReadFile(pki.Root.CertFile))), 0o644)
	outside.await("db-1", shop, psql(r.connectionString(), "SELECT member()")...)
	for what, changed := range map[string]string{
		"an unknown server name": strings.Replace(r.connectionString(), "orders.", "other.", 1),
		"no TLS":                 strings.Replace(r.connectionString(), "verify-full", "disable", 1),
	} {
		if got := outside.run(shop, psql(changed, "SELECT member()")...); got.Code == 0 {
			t.Errorf("a client with %s reached %s", what, got.Stdout)
		}
	}
}
