package terraform

import (
	"os"
	"slices"
	"strings"
	"testing"
)

func TestProcessArgs(t *testing.T) {
	t.Parallel()
	if got := processArgs(os.Getpid()); !slices.Equal(got, os.Args) {
		t.Errorf("got %q, want %q", got, os.Args)
	}
}

func TestParseCommand(t *testing.T) {
	t.Parallel()

	getenv := func(name string) string {
		return map[string]string{"TF_CLI_ARGS_destroy": "-no-color -auto-approve"}[name]
	}

	for line, want := range map[string]command{
		"":                                      {},
		"terraform -version":                    {},
		"terraform plan -out apply":             {name: "plan"},
		"terraform.exe -chdir=x apply plan.bin": {name: "apply", savedPlan: true},
		"terraform apply -no-color plan.bin":    {name: "apply", savedPlan: true},
		"terraform apply -lock-timeout 5s plan.bin": {name: "apply", savedPlan: true},
		"terraform apply": {name: "apply"},
		"terraform apply -target mesh_intention.web": {name: "apply"},
		"terraform apply -var a=b":                   {name: "apply"},
		"terraform apply -refresh=false":             {name: "apply", noRefresh: true},
		"tofu apply --auto-approve":                  {name: "apply", autoApprove: true},
		"terraform destroy":                          {name: "destroy", autoApprove: true},
		"terraform destroy -auto-approve=false":      {name: "destroy"},
	} {
		if got := parseCommand(strings.Fields(line), getenv); got != want {
			t.Errorf("%q: got %+v, want %+v", line, got, want)
		}
	}
}
