package check_test

import (
	"log/slog"
	"testing"
	"time"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
)

func TestRoleSurvivesOnlyARestart(t *testing.T) {
	t.Parallel()
	primary := []catalog.Check{{Name: "leader", Role: "primary", TTL: catalog.Duration(time.Hour)}}
	g := check.New(check.Config{Log: slog.New(slog.DiscardHandler), Earlier: map[string][]check.State{
		web: {{Name: "leader", Role: "primary", Kind: catalog.CheckTTL, Health: catalog.HealthPassing}},
	}})
	want := func(when string, checks []catalog.Check, role string) {
		t.Helper()
		if got := g.Role(web, checks); got != role {
			t.Errorf("%s: role %q, want %q", when, got, role)
		}
	}
	want("before the checks are set", primary, "primary")
	g.Set(web, check.Instance{Checks: primary})
	want("after a restart", primary, "primary")

	if g.RoleChecked(web, primary) {
		t.Error("the previous process's result counts as a current check")
	}

	if err := g.Report(web, "leader", catalog.HealthPassing, ""); err != nil || !g.RoleChecked(web, primary) {
		t.Errorf("a new result doesn't count as a current check; error: %v", err)
	}

	want("for another role", []catalog.Check{{Name: "leader", Role: "replica", TTL: primary[0].TTL}}, "")

	g.Remove(web)
	want("after its removal", primary, "")
	g.Set(web, check.Instance{Checks: primary, Vouched: true})
	want("when it is defined again, and vouched for", primary, "")
}
