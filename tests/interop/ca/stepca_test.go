//go:build integration

package ca_test

import (
	"encoding/json"
	"testing"

	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/tests/testutil/check"
)

// stepTemplate is that of docs/operations/authorities.md.
const stepTemplate = `{
  "subject": {{ if contains " " .Subject.CommonName }}{}{{ else }}{{ toJson .Subject }}{{ end }},
  "sans": {{ toJson .SANs }},
  "keyUsage": ["digitalSignature"],
  "extKeyUsage": ["serverAuth", "clientAuth"],
  "basicConstraints": {"isCA": false}
}`

// stepCAProgram is built by make interop-identity.
const stepCAProgram = "../../../bin/tools/step-ca"

func stepCA(tb testing.TB, o catest.Options) *catest.Server {
	tb.Helper()
	s, address := &catest.Server{PKI: catest.NewPKI(tb, o)}, freeAddress()
	provisioner := s.StepProvisioner(o)
	authority := object{"provisioners": []object{provisioner}}
	if o.Frugal {
		provisioner["claims"] = object{"disableRenewal": true}
		authority["policy"] = object{"x509": object{"allow": object{"uri": []string{catest.TrustDomain}, "cn": []string{"meshd server", "meshd node", "meshd service"}}}}
	} else {
		provisioner["options"] = object{"x509": object{"template": stepTemplate}}
	}
	config := s.Write("ca.json", check.Must(json.Marshal(object{
		"root": s.Root.CertFile, "crt": s.Intermediate.CertFile, "key": s.Intermediate.KeyFile,
		"address": address, "dnsNames": []string{"127.0.0.1"}, "authority": authority,
	})))
	s.Config.StepCA.Address = "https://" + address
	stop := func() {}
	s.SetAway = func(away bool) {
		if stop(); !away {
			stop = daemon(tb, address, stepCAProgram, config)
		}
	}
	s.SetAway(false)
	return s
}

func TestStepCA(t *testing.T) { catest.RunExternal(t, stepCA) }
