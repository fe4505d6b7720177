package catalog_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
)

func workloadRule() catalog.JoinRule {
	return catalog.JoinRule{
		Name: "nomad-workloads", Nomad: &catalog.NomadProof{Audience: "consul.io"},
		Login: &catalog.WorkloadLogin{Namespaces: []string{"{nomad_namespace}", "default"}},
	}
}

func TestLoginRuleValidation(t *testing.T) {
	for want, change := range map[string]func(*catalog.JoinRule){
		"<nil>":                 func(*catalog.JoinRule) {},
		"requires nomad":        func(r *catalog.JoinRule) { r.Nomad = nil },
		"only attestation":      func(r *catalog.JoinRule) { r.ECS = &catalog.ECSProof{} },
		"nomad.audience":        func(r *catalog.JoinRule) { r.Nomad.Audience = "nomadproject.io" },
		"admits no nodes":       func(r *catalog.JoinRule) { r.Services = []string{"*"} },
		"namespaces: missing":   func(r *catalog.JoinRule) { r.Login.Namespaces = nil },
		"login.namespaces[0]":   func(r *catalog.JoinRule) { r.Login.Namespaces = []string{"*"} },
		"matches every value: ": func(r *catalog.JoinRule) { r.Match = map[string]string{"nomad_job_id": "*"} },
	} {
		rule := workloadRule()
		change(&rule)
		if got := fmt.Sprint(rule.Validate()); !strings.Contains(got, want) {
			t.Errorf("got %s, want %q", got, want)
		}
	}
}

func TestLoginNamespaces(t *testing.T) {
	for claim, want := range map[string]string{"default": "[default] <nil>", "shop": "[default shop] <nil>", "*": "[default] <nil>", "Team_A": "[default] <nil>"} {
		if got := fmt.Sprintln(workloadRule().LoginNamespaces(catalog.Claims{"nomad_namespace": {claim}})); got != want+"\n" {
			t.Errorf("Nomad namespace %s: got %s, want %s", claim, got, want)
		}
	}
	rule := workloadRule()
	rule.Login.Namespaces = rule.Login.Namespaces[:1]
	if got, err := rule.LoginNamespaces(catalog.Claims{"nomad_namespace": {"*"}}); err == nil {
		t.Errorf("a claim became the pattern %q", got)
	}
}
