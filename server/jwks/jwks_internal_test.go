package jwks

import (
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/server/state"
)

func TestRotation(t *testing.T) {
	t.Parallel()
	var stored state.FetchedKeys
	for _, step := range []struct {
		minute                  int64
		issuer, published, want string // nothing published: the fetch fails
	}{
		{0, "x", "ab", "ab"},
		{1, "x", "ba", "ab"},
		{2, "x", "c", "cab"},
		{3, "x", "bc", "cab"}, // a cache of the issuer is behind
		{7, "x", "", "cb"},    // a grace ends in an outage, too
		{100_000, "x", "", "cb"},
		{100_001, "y", "", ""},
	} {
		r := refresher{provider: intentions.JWTProvider{Issuer: step.issuer, JWKSURL: "never fetched"}.WithDefaults(), failure: "away"}
		var keys []jwt.Key
		for _, id := range step.published {
			keys, r.failure = append(keys, jwt.Key{ID: string(id)}), ""
		}
		stored = r.merge(stored, keys, len(keys) > 0, time.Unix(60*step.minute, 0))
		var got strings.Builder
		for _, k := range stored.Keys {
			got.WriteString(k.Key.ID)
		}
		if got.String() != step.want || stored.Failing.IsZero() != (r.failure == "") {
			t.Errorf("%+v: %+v", step, stored)
		}
	}
}

// TestCauseChanges: who has removed one cause of a failure is told the next.
func TestCauseChanges(t *testing.T) {
	t.Parallel()
	var r refresher
	refused, unsigned := errors.New("refused"), errors.New("unsigned")
	for _, step := range []struct {
		second int64
		err    error
		want   string
		first  bool
	}{
		{0, refused, "refused", true},
		{10, unsigned, "refused", false},
		{30, unsigned, "unsigned", false},
		{40, nil, "", false},
		{50, refused, "refused", true},
	} {
		if first := r.note(step.err, time.Unix(step.second, 0)); first != step.first || r.failure != step.want {
			t.Errorf("%+v: %q, first: %t", step, r.failure, first)
		}
	}
}

// TestBadAnswers: each is told, and nothing of its content is.
func TestBadAnswers(t *testing.T) {
	t.Parallel()
	issuer := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/moved":
			http.Redirect(w, r, "/CANARY", http.StatusFound)
		case "/huge":
			_, _ = w.Write(make([]byte, 2*httpfetch.MaxJWKS))
		case "/broken":
			http.Error(w, "CANARY", http.StatusBadGateway)
		default:
			_, _ = fmt.Fprint(w, `{"keys":[],"password":"CANARY"}`)
		}
	}))
	defer issuer.Close()
	root := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: issuer.Certificate().Raw}))
	for _, c := range []struct{ path, root, want string }{
		{"/moved", root, "not followed"}, {"/huge", root, "larger than"}, {"/broken", root, "502"}, {"/", root, "is empty"}, {"/", "", "ca_pem"},
	} {
		_, err := fetch(t.Context(), intentions.JWTProvider{JWKSURL: issuer.URL + c.path, CAPEM: c.root})
		if err == nil || !strings.Contains(describe(err), c.want) || strings.Contains(describe(err), "CANARY") {
			t.Errorf("%s: %v, want %s", c.path, err, c.want)
		}
	}
}
