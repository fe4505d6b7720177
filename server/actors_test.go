package server_test

import (
	"net/http"
	"os"
	"os/user"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// ownLoginUser returns the user who logged in to run the tests, or "" if there is none, as in CI.
func ownLoginUser() string {
	uid, err := os.ReadFile("/proc/self/loginuid")
	if err != nil || string(uid) == "4294967295" {
		return ""
	}

	if account, err := user.LookupId(string(uid)); err == nil {
		return account.Username
	}

	return "uid " + string(uid)
}

func TestAuditSeparatesVerifiedAndClaimedActors(t *testing.T) {
	t.Parallel()
	p := newPipelines(t)
	p.put(p.rule("deploy", "admin"))

	identity := attesttest.GitHubClaims(time.Now())
	identity["actor"], identity["sha"] = "octocat", "1a2b3c"

	login, err := p.logIn("deploy", p.issuer.JWT(identity))
	p.ok(err)

	pipeline := client.Config{Address: p.Address(), Roots: p.roots(t), Token: ca.NewSecret([]byte(login.Secret))}
	local := client.Config{Address: "unix://" + p.AdminSocket()}

	for name, c := range map[string]struct {
		config                  client.Config
		sent, verified, claimed client.Claims
	}{
		"same":  {pipeline, client.Claims{Actor: "octocat", Commit: "1a2b3c"}, client.Claims{Actor: "octocat", Commit: "1a2b3c"}, client.Claims{}},
		"other": {pipeline, client.Claims{Actor: "ada"}, client.Claims{Actor: "octocat", Commit: "1a2b3c"}, client.Claims{Actor: "ada"}},
		"local": {local, client.Claims{Actor: "Ada L."}, client.Claims{Actor: ownLoginUser()}, client.Claims{Actor: "Ada L."}},
		"bad":   {local, client.Claims{Actor: "a\nb", Commit: strings.Repeat("c", 200)}, client.Claims{Actor: ownLoginUser()}, client.Claims{}},
	} {
		c.config.Claims = c.sent
		ref := client.Ref{Kind: client.KindNamespace, Parts: []string{name}}
		check.Must(check.Must(client.New(c.config)).Put(t.Context(), ref, []byte(`{"name":"`+name+`"}`), 0))

		var log client.AuditLog
		p.admin(http.MethodGet, "audit?kind=namespace&limit=1", "", &log)

		got := log.Records[0]
		if got.Name != name || got.Actor != c.verified.Actor || got.Commit != c.verified.Commit || got.Claimed != c.claimed {
			t.Errorf("%s: got %+v, want %+v and the claims %+v", name, got, c.verified, c.claimed)
		}
	}
}
