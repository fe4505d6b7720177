package agent_test

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/catalog/manifest"
)

func TestConsulConfig(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		`consul_api {}`:                                                    "<nil>",
		`dns { consul = {} }`:                                              "add a consul_api block",
		"consul_api {}\ndns { consul = {} }":                               "dns.consul.token_file",
		`catalog "consul" {}`:                                              "<nil>",
		`consul_api { address = "localhost" }`:                             "consul_api.address",
		`consul_api { address = "192.0.2.1:8500" }`:                        "plain_text = true",
		`consul_api { key_file = "/key" }`:                                 "must be set together",
		`consul_api { kv = {} }`:                                           "points to this API itself",
		`consul_api { kv = { token_file = "/token" } }`:                    "grant its permissions",
		"consul_api {}\ncatalog \"consul\" {}":                             "must be different from consul_api.address",
		`catalog "consul" { address = "ftp://consul" }`:                    "catalog.consul.address",
		`catalog "consul" { ca_file = "/ca" }`:                             "must use https",
		`catalog "consul" { token_file = "CANARY" }`:                       "absolute file path",
		`catalog "consul" { import = { filter = "Tags == a" } }`:           "import.filter",
		`catalog "consul" { import = { services = ["["] } }`:               "invalid pattern",
		`catalog "consul" { import = { check_interval = "1ms" } }`:         "import.check_interval",
		`catalog "consul" { export = { services = [{ service = "a" }] } }`: "export.services[0].local_port",
	} {
		var c agent.Config
		err := manifest.DecodeConfig("agent.hcl", []byte("node_name = \"a\"\n"+text), &c)
		if got := fmt.Sprint(cmp.Or(err, c.Validate())); !strings.Contains(got, want) || strings.Contains(got, "CANARY") {
			t.Errorf("%s\n got %s\nwant %s", text, got, want)
		}
	}
}
