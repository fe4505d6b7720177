//go:build integration

package remedies_test

import (
	"cmp"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// thirdPartySteps returns the steps that set up other vendors' programs, or stand-ins for them.
func thirdPartySteps(t *testing.T) map[string]step {
	t.Helper()
	return map[string]step{
		"use-terraform": {0, (*scenario).useTerraform},
		"use-pebble":    {0, (*scenario).usePebble},
		"use-wine":      {0, (*scenario).useWine},
		"use-step-ca":   {1, func(s *scenario, args []string) { s.useStepCA(t, args[0]) }},
		"standin-vault": {0, func(s *scenario, _ []string) { s.standInVault(t) }},
		"standin-step-ca": {1, func(s *scenario, args []string) { // puts its ca block in the named variable
			s.exportJSON(args[0], catest.StepCA(t, catest.Options{}).Config)
		}},
	}
}

// useTerraform links ./terraform to Terraform or OpenTofu, and configures it to use this checkout's provider.
func (s *scenario) useTerraform([]string) {
	program, err := exec.LookPath(cmp.Or(os.Getenv("TERRAFORM"), "terraform"))
	s.Check(err)
	s.Check(os.Symlink(program, s.MkAbs("terraform")))
	s.Check(programs.Install(s.MkAbs("provider"), "cmd/terraform-provider-mesh"))
	const source = "registry.terraform.io/meshd/mesh"
	s.write(".terraformrc", fmt.Appendf(nil, "disable_checkpoint = true\nprovider_installation {\ndev_overrides { %q = %q }\n}\n", source, s.MkAbs("provider")))
	s.write("versions.tf", fmt.Appendf(nil, "terraform {\nrequired_providers { mesh = { source = %q } }\n}\n", source))
}

// usePebble sets $pebble to Let's Encrypt's ACME test server.
func (s *scenario) usePebble([]string) {
	path, err := exec.Command("go", "-C", "../../interop/pebble", "tool", "-n", "pebble").Output()
	s.Check(err)
	s.Setenv("pebble", strings.TrimSpace(string(path)))
}

// useWine builds meshd.exe, and a library that Go programs need and Wine lacks before 8.15.
func (s *scenario) useWine([]string) {
	build := exec.Command("go", "build", "-buildvcs=false", "-ldflags=-s -w", "-o", s.MkAbs("meshd.exe"), "../../../cmd/meshd")
	build.Env = append(os.Environ(), "GOOS=windows", "GOARCH=amd64")
	if output, err := build.CombinedOutput(); err != nil {
		s.Fatalf("build meshd.exe: %v\n%s", err, output)
	}
	source := check.Must(filepath.Abs("../../interop/windows/testdata/prng.c"))
	s.must([]string{"x86_64-w64-mingw32-gcc", "-shared", "-o", "bcryptprimitives.dll", source, "-ladvapi32"})
	// Wine's services leave the process group. HOME selects this scenario's own Wine prefix.
	s.Defer(func() { s.execute([]string{"wineserver --kill; wineserver --wait"}) })
}

// useStepCA sets $step_ca to smallstep's server, and writes its ca.json, which allows renewals: use-step-ca PORT.
// The directory $pki has its certificates, keys and password, and $next_pki has another root and intermediate.
func (s *scenario) useStepCA(t *testing.T, port string) {
	t.Helper()
	program := check.Must(filepath.Abs("../../../bin/tests/step-ca"))
	build := exec.Command("go", "-C", "../../interop/ca/step-ca", "build", "-tags", "nomysql,nopgx,nobadger,nobadgerv1,nobadgerv2", "-o", program)
	if output, err := build.CombinedOutput(); err != nil {
		s.Fatalf("build step-ca: %v\n%s", err, output)
	}
	s.Setenv("step_ca", program)
	authority := &catest.Server{PKI: catest.NewPKI(t, catest.Options{})}
	s.write("ca.json", check.Must(json.Marshal(object{
		"root": authority.Root.CertFile, "crt": authority.Intermediate.CertFile, "key": authority.Intermediate.KeyFile,
		"address": "127.0.0.1:" + port, "dnsNames": []string{"127.0.0.1"},
		"authority": object{"provisioners": []object{authority.StepProvisioner(catest.Options{Unfit: true})}},
	})))
	s.Setenv("pki", filepath.Dir(authority.Root.CertFile))
	s.Setenv("next_pki", filepath.Dir(catest.NewPKI(t, catest.Options{}).Root.CertFile))
}

// standInVault puts the ca block for a stand-in Vault in $vault, and a login in $approle.
// The files role/not_before_duration and role/max_ttl are the role's settings.
func (s *scenario) standInVault(t *testing.T) {
	t.Helper()
	vault, role := catest.Vault(t, catest.Options{}), s.MkAbs("role")
	setting := func(name string) (time.Duration, bool) {
		text, _ := os.ReadFile(filepath.Join(role, name))
		d, err := time.ParseDuration(strings.TrimSpace(string(text)))
		return d, err == nil
	}
	applyRole := func(leaf *x509.Certificate) {
		if d, ok := setting("not_before_duration"); ok {
			leaf.NotBefore = time.Now().Add(-d)
		}
		if d, ok := setting("max_ttl"); ok && time.Until(leaf.NotAfter) > d {
			leaf.NotAfter = time.Now().Add(d)
		}
	}
	vault.Tamper.Store(&applyRole)
	s.exportJSON("vault", vault.Config)
	s.exportJSON("approle", vault.Tokens.AppRole())
}
