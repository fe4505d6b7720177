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
		`catalog "consul" {}`:                                              "<nil>",
		`consul_api { address = "localhost" }`:                             "consul_api.address",
		`consul_api { address = "192.0.2.1:8500" }`:                        "plain_text = true",
		`consul_api { key_file = "/key" }`:                                 "write both or none",
		`consul_api { kv = {} }`:                                           "is this API itself",
		`consul_api { kv = { token_file = "/token" } }`:                    "lend its rights",
		"consul_api {}\ncatalog \"consul\" {}":                             "is that of consul_api",
		`catalog "consul" { address = "ftp://consul" }`:                    "catalog.consul.address",
		`catalog "consul" { ca_file = "/ca" }`:                             "is not https",
		`catalog "consul" { token_file = "CANARY" }`:                       "absolute path",
		`catalog "consul" { import = { filter = "Tags == a" } }`:           "import.filter",
		`catalog "consul" { import = { services = ["["] } }`:               "no pattern",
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
