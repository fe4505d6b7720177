package intentions_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// TestGrants follows chains through time. proxy/xds compares the whole table with Decide.
func TestGrants(t *testing.T) {
	t.Parallel()
	year := func(n int) *time.Time { return new(time.Date(n, 1, 1, 0, 0, 0, 0, time.UTC)) }
	policy, err := intentions.Facts{ObserveUntil: *year(2035)}.Compile("td", catalog.Name{Namespace: "default", Name: "api"}, []intentions.Intention{
		{Source: "ops/*", Destination: "api", Action: intentions.Allow, Expires: year(2033)},
		{Source: "ops/cron", Destination: "api", Action: intentions.Deny, Expires: year(2031)},
		{Source: "web", Destination: "api", Action: intentions.Allow, Expires: year(2029)},
		{Source: "batch", Destination: "api", Action: intentions.Allow, Ports: []string{"admin"}},
	})
	if err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for class, grants := range policy.Grants("http", *year(2030)) {
		text := ""
		for _, g := range grants {
			text += fmt.Sprintf("%d to %d by %d", g.From.Year(), g.Until.Year(), len(g.By))
		}
		got[class.TrustDomain+"/"+class.Namespace+"/"+class.Name] = text
	}
	want := map[string]string{
		"td/ops/*": "1 to 2033 by 1", "td/ops/cron": "2031 to 2033 by 1", "td/default/web": "", "td/default/batch": "", "td/*/*": "1 to 2035 by 0",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("-want +got:\n%s", diff)
	}
}
