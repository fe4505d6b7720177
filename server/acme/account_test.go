package acme_test

import (
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/server/acme"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// accountIssuer is a CA that manages accounts, and rejects every order with an error that names the order's account.
type accountIssuer struct {
	mu   sync.Mutex
	keys []string // by account number
	// Accounts with a number below deactivated are deactivated.
	deactivated int
	closed      bool // to new accounts
}

func (c *accountIssuer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	c.mu.Lock()
	defer c.mu.Unlock()

	base := "https://" + r.Host
	w.Header().Set("Replay-Nonce", "nonce")
	w.Header().Set("Content-Type", "application/json")

	if r.Method != http.MethodPost {
		_, _ = fmt.Fprintf(w, `{"newNonce": %[1]q, "newAccount": "%[1]s/account", "newOrder": "%[1]s/order"}`, base)
		return
	}

	var signed struct{ Protected, Payload string }
	var request struct {
		JWK                json.RawMessage
		KID                string
		OnlyReturnExisting bool
	}

	_ = json.NewDecoder(r.Body).Decode(&signed)
	for _, part := range []string{signed.Protected, signed.Payload} {
		_ = json.Unmarshal(check.Must(base64.RawURLEncoding.DecodeString(part)), &request)
	}

	number := slices.Index(c.keys, string(request.JWK))
	_, _ = fmt.Sscanf(strings.TrimPrefix(request.KID, base), "/account/%d", &number)

	reject := func(problem, detail string) {
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(http.StatusForbidden)
		_, _ = fmt.Fprintf(w, `{"type": "urn:ietf:params:acme:error:%s", "detail": %q}`, problem, detail)
	}

	switch {
	case number >= 0 && number < c.deactivated:
		reject("unauthorized", "not valid")
	case r.URL.Path == "/order":
		reject("unauthorized", fmt.Sprint("order of account ", number))
	case number < 0 && request.OnlyReturnExisting:
		reject("accountDoesNotExist", "")
	case number < 0 && c.closed:
		reject("rateLimited", "no new accounts")
	default:
		if number < 0 {
			number, c.keys = len(c.keys), append(c.keys, string(request.JWK))
		}
		w.Header().Set("Location", fmt.Sprint(base, "/account/", number))
		_, _ = w.Write([]byte(`{"status": "valid"}`))
	}
}

func TestRenewReplacesOnlyADeactivatedAccount(t *testing.T) {
	t.Parallel()

	ca := &accountIssuer{}
	server := httptest.NewTLSServer(ca)
	defer server.Close()

	issuer := acme.Issuer{
		Name: "ca", Directory: server.URL, CAFile: filepath.Join(t.TempDir(), "ca.pem"), Gateways: []string{"*"}, DNSHook: "/bin/true",
	}
	root := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	check.NoError(t, os.WriteFile(issuer.CAFile, root, 0o600))

	w := newWorld(t)
	w.want(&tlscert.ACME{Issuer: "ca", Hosts: []string{"a.test"}, Challenge: tlscert.DNS01})
	w.lead(issuer)
	w.await("order of account 0")

	renew := func(tx *state.Tx) error { return acme.Renew(tx, shop, time.Now()) }
	endBackoff := func(tx *state.Tx) error {
		certificate, _ := state.ACMECertificates.Get(tx, shop)
		certificate.Value.Failed.RetryAt, certificate.Value.Failed.Error = time.Time{}, "waiting"

		return state.ACMECertificates.Put(tx, shop, certificate.Value)
	}

	for _, step := range []struct {
		deactivated int
		closed      bool
		trigger     func(*state.Tx) error
		want        string
	}{
		{0, false, renew, "order of account 0"}, // a forbidden order says nothing about the account
		{1, false, endBackoff, "a manual renewal registers a new one"},
		{1, true, renew, "no new accounts"},
		{0, true, endBackoff, "order of account 0"}, // the old key was kept
		{1, false, renew, "order of account 1"},
		{1, false, endBackoff, "order of account 1"},
	} {
		ca.mu.Lock()
		ca.deactivated, ca.closed = step.deactivated, step.closed
		ca.mu.Unlock()

		w.update(step.trigger)
		w.await(step.want)
	}
}
