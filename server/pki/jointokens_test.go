package pki_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/tests/testutil/check"
)

// addReusableToken stores a token that pins the current roots. It also removes the host, so that only tokens can delay a rotation.
func addReusableToken(t *testing.T, p pki.PKI, accessor string) acl.JoinToken {
	t.Helper()
	token := acl.JoinToken{
		Accessor: accessor, NamePrefix: "web-", Services: []string{"web"}, MaxUses: 5, Takeover: true,
		Created: time.Now(), Expires: time.Now().Add(90 * day), Roots: check.Must(p.Status(p.State.Snapshot())).Fingerprint,
	}
	check.Must(p.State.Update(t.Context(), func(tx *state.Tx) error {
		state.Leases.Delete(tx, "vm")
		return state.JoinTokens.Put(tx, accessor, token)
	}))
	return token
}

func rootState(p pki.PKI, token acl.JoinToken) client.JoinTokenRootState {
	return pki.RootStates(p.State.Snapshot(), time.Now())(token)
}

func TestJoinTokenIsReportedBeforeARotationBreaksIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := leadCluster(t, 0)
		token := addReusableToken(t, p, "old")
		for n, want := range []client.JoinTokenRootState{"", "", "", "", "", client.JoinTokenRootRetiring, client.JoinTokenRootRetired} {
			check.Must(p.Rotate(t.Context(), "", client.CARotateRequest{}))
			<-time.After(time.Minute)
			alerts := pki.Alerts(p.State.Snapshot(), time.Now())
			if got := rootState(p, token); got != want || (len(alerts) == 0) != (want == "") {
				t.Fatalf("after rotation %d: state %q, want %q; alerts: %+v", n+1, got, want, alerts)
			}
		}
		addReusableToken(t, p, "new")
		alerts := pki.Alerts(p.State.Snapshot(), time.Now())
		if len(alerts) != 1 || alerts[0].Severity != client.FactFail || !strings.Contains(alerts[0].Remedy, "meshctl token join revoke old") ||
			!strings.HasPrefix(alerts[0].Command, "meshctl token join --name-prefix web- --services web --max-uses 5 --ttl ") {
			t.Errorf("alerts: %+v", alerts)
		}
	})
}

func TestReusableTokenHoldsARotationUntilItIsReplaced(t *testing.T) {
	for _, override := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			p := leadCluster(t, 0)
			old := addReusableToken(t, p, "old")
			check.Must(p.Rotate(t.Context(), "", client.CARotateRequest{NoCrossSign: true}))
			replacement := addReusableToken(t, p, "new")
			<-time.After(time.Minute)
			if w := check.Must(p.Status(p.State.Snapshot())).Rotation.Waiting; len(w) != 1 || !strings.Contains(w[0].Reason, "meshctl token join revoke old") {
				t.Errorf("the rotation is waiting for %+v", w)
			}
			if alerts := pki.Alerts(p.State.Snapshot(), time.Now()); len(alerts) != 1 || !strings.Contains(alerts[0].Summary, "on hold") {
				t.Errorf("alerts: %+v", alerts)
			}
			if override {
				check.Must(p.Rotate(t.Context(), "", client.CARotateRequest{Hold: new(catalog.Duration(0))}))
			} else {
				check.Must(p.State.Update(t.Context(), func(tx *state.Tx) error {
					state.JoinTokens.Delete(tx, "old")
					return nil
				}))
			}
			<-time.After(time.Minute)
			if r := check.Must(pki.Load(p.State.Snapshot())).Rotation; r.Running() {
				t.Errorf("override: %t: the rotation is still in progress: %+v", override, r)
			}
			// The replacement pins both roots, so it works now, but not after another rotation.
			if a, b := rootState(p, old), rootState(p, replacement); a != client.JoinTokenRootRetired || b != client.JoinTokenRootRetiring {
				t.Errorf("override: %t: the old token is %q, and its replacement is %q", override, a, b)
			}
		})
	}
}
