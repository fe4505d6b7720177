package server_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestRestoreKeepsFetchedKeys(t *testing.T) {
	t.Parallel()
	i := mustRun(t, server.Config{DataDir: privateDir(t)})
	var id atomic.Int32 // of the issuer's key; it is away at 0
	issuer := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if n := id.Load(); n != 0 {
			_, _ = fmt.Fprintf(w, `{"keys":[{"kid":"%d","kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}`, n)
		}
	}))
	defer issuer.Close()
	const url = "http://x/v1/jwt_providers/sso"
	keys := func() []string {
		var item struct{ Status struct{ Keys []string } }
		call(t, i.local(), http.MethodGet, url, "", "", &item)
		return item.Status.Keys
	}
	id.Store(1)
	call(t, i.local(), http.MethodPut, url, "",
		fmt.Sprintf(`{"name":"sso","issuer":"sso","refresh":"1s","key_grace":"0s","jwks_url":%q,"ca_pem":%q}`, issuer.URL, ca.Chain{issuer.Certificate()}.PEM()), nil)
	check.Eventually(t, "the first key", func() bool { return slices.Equal(keys(), []string{"1"}) })
	snapshot := i.snapshot(t)
	id.Store(2)
	check.Eventually(t, "only the second key", func() bool { return slices.Equal(keys(), []string{"2"}) })
	id.Store(0)
	if code := call(t, i.local(), http.MethodPut, "http://x/v1/snapshot", "", snapshot, nil); code != http.StatusOK || !slices.Equal(keys(), []string{"2"}) {
		t.Errorf("status %d, keys %v", code, keys())
	}
}

func TestIssuerWithdrawsItsOnlyKey(t *testing.T) {
	t.Parallel()

	const (
		url = "http://x/v1/jwt_providers/sso"
		key = `{"keys":[{"kid":"1","kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"`
	)

	var document atomic.Value

	document.Store("")

	issuer := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = fmt.Fprint(w, document.Load()) }))
	defer issuer.Close()

	i := mustRun(t, server.Config{DataDir: privateDir(t)})
	call(t, i.local(), http.MethodPut, url, "",
		fmt.Sprintf(`{"name":"sso","issuer":"sso","refresh":"1s","key_grace":"0s","jwks_url":%q,"ca_pem":%q}`, issuer.URL, ca.Chain{issuer.Certificate()}.PEM()), nil)

	hasStatus := func(keys int, failing bool) bool {
		var item struct{ Status client.JWTProviderStatus }
		call(t, i.local(), http.MethodGet, url, "", "", &item)

		return len(item.Status.Keys) == keys && (item.Status.Error != "") == failing
	}

	for published, want := range map[string]int{`{"keys":[]}`: 0, key + `,"use":"enc"}]}`: 0, `{"keys":null}`: 1, `{"keys":[7]}`: 1} {
		document.Store(key + "}]}")
		check.Eventually(t, "the key is fetched", func() bool { return hasStatus(1, false) })

		snapshot := i.snapshot(t)

		document.Store(published)
		check.Eventually(t, fmt.Sprintf("%s leaves %d keys", published, want), func() bool { return hasStatus(want, true) })

		if want > 0 {
			continue
		}

		document.Store("") // so that no fetch corrects the restore

		if code := call(t, i.local(), http.MethodPut, "http://x/v1/snapshot", "", snapshot, nil); code != http.StatusOK || !hasStatus(0, true) {
			t.Errorf("after %s, a restore returned %d or brought the key back", published, code)
		}
	}
}
