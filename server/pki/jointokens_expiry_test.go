package pki_test

import (
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestJoinTokenAlerts(t *testing.T) {
	now := time.Now()
	token := func(hoursOld, hoursLeft, uses int) acl.JoinToken {
		created, expires := now.Add(-time.Duration(hoursOld)*time.Hour), now.Add(time.Duration(hoursLeft)*time.Hour)

		return acl.JoinToken{NamePrefix: "web-", MaxUses: 10, Uses: uses, Created: created, Expires: expires}
	}

	autoscaled := token(1, 999, 10)
	autoscaled.ForgetAfter = catalog.Duration(time.Hour)

	for name, test := range map[string]struct {
		tokens []acl.JoinToken
		want   string
	}{
		"healthy":                 {[]acl.JoinToken{token(1, 999, 3)}, ""},
		"expiring":                {[]acl.JoinToken{token(900, 100, 3)}, "expires at"},
		"never used":              {[]acl.JoinToken{token(900, 100, 0)}, ""},
		"short-lived":             {[]acl.JoinToken{token(23, 1, 9)}, ""},
		"nearly used up":          {[]acl.JoinToken{token(1, 999, 8)}, "few or no uses left: it has 2 of its 10 uses left"},
		"all hosts have joined":   {[]acl.JoinToken{token(1, 999, 10)}, ""},
		"ephemeral hosts blocked": {[]acl.JoinToken{autoscaled}, "few or no uses left: it has 0 of its 10 uses left"},
		"replaced":                {[]acl.JoinToken{token(900, 100, 3), token(1, 999, 0)}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			st := state.New(store.NewMemory(), slog.New(slog.DiscardHandler))
			go func() { _ = st.Run(t.Context()) }()

			_, err := st.Update(t.Context(), func(tx *state.Tx) error {
				check.NoError(t, state.Clusters.Put(tx, state.Singleton{}, state.Cluster{TrustDomain: td, FeatureLevel: catalog.FeatureLevel}))

				for i, token := range test.tokens {
					token.Accessor = strconv.Itoa(i)
					check.NoError(t, state.JoinTokens.Put(tx, acl.Hash([]byte(token.Accessor)), token))
				}

				return nil
			})
			check.NoError(t, err)

			got := ""
			for _, alert := range pki.JoinTokenAlerts(st.Snapshot(), now) {
				got += alert.Summary + ": " + alert.Cause
			}

			if !strings.Contains(got, test.want) || test.want == "" && got != "" {
				t.Errorf("got the alerts %q, want %q", got, test.want)
			}
		})
	}
}
