package terraform_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
	"github.com/meshd/meshd/terraform"
)

// TestEveryKind: a new kind is a resource by itself, and a new field needs a text.
func TestEveryKind(t *testing.T) {
	t.Parallel()
	p := terraform.New("test")
	var meta provider.MetadataResponse
	p.Metadata(t.Context(), provider.MetadataRequest{}, &meta)
	found := map[string]bool{}
	for _, create := range p.Resources(t.Context()) {
		r := create()
		var name resource.MetadataResponse
		r.Metadata(t.Context(), resource.MetadataRequest{ProviderTypeName: meta.TypeName}, &name)
		found[name.TypeName] = true
		var s resource.SchemaResponse
		r.Schema(t.Context(), resource.SchemaRequest{}, &s)
		if s.Schema.MarkdownDescription == "" {
			t.Errorf("%s is not described: write a line in texts.go", name.TypeName)
		}
		described(t, name.TypeName, s.Schema.Attributes)
	}
	for _, f := range client.Forms() {
		if !found["mesh_"+string(f.Kind)] {
			t.Errorf("there is no resource for the kind %s", f.Kind)
		}
	}
}

func described(t *testing.T, at string, attributes map[string]schema.Attribute) {
	t.Helper()
	for name, a := range attributes {
		if a.GetMarkdownDescription() == "" {
			t.Errorf("%s.%s is not described: write a line in texts.go", at, name)
		}
		switch nested := a.(type) {
		case schema.ListNestedAttribute:
			described(t, at+"."+name, nested.NestedObject.Attributes)
		case schema.MapNestedAttribute:
			described(t, at+"."+name, nested.NestedObject.Attributes)
		case schema.SingleNestedAttribute:
			described(t, at+"."+name, nested.Attributes)
		}
	}
}

// TestShape: what a spec says passes to Terraform and back.
func TestShape(t *testing.T) {
	t.Parallel()
	specs := map[client.Kind]string{
		client.KindNamespace: `{"name":"shop"}`,
		client.KindNode:      `{"labels":{"rack":"r1"},"name":"vm","services":["a","b"]}`,
		client.KindService:   `{"name":"api","ports":[{"name":"admin","protocol":"tcp"},{"default":true,"name":"http"}]}`,
		client.KindIntention: `{"destination":"api","rules":[{"action":"deny","headers":[{"exact":"b","name":"x"},{"name":"x","present":true}]},{"action":"allow","methods":["GET","HEAD"]}],"source":"web"}`,
		client.KindPolicy:    `{"name":"p","rules":[{"kinds":["node"],"name":"*","verbs":["read"]}]}`,
		client.KindRole:      `{"name":"r","policies":["p"]}`,
		client.KindJoinRule:  `{"jwt":{"audience":"mesh","jwks_url":"https://x"},"match":{"a":"b"},"name":"n","node":"{a}","services":["web"]}`,

		client.KindPeer:       `{"direct":["10.2.0.0/16"],"name":"site-b"}`,
		client.KindExport:     `{"name":"api","to":["site-b"]}`,
		client.KindFederation: `{"name":"other.example.com","profile":"https_web","refresh":"1m","url":"https://x"}`,

		client.KindEgress:        `{"name":"*.example.com","ports":[443],"service":"out","tls":{}}`,
		client.KindLabel:         `{"name":"pci","services":["shop/*","web"]}`,
		client.KindJWTProvider:   `{"clock_skew":"0s","issuer":"https://x","jwks_url":"https://x/keys","name":"sso"}`,
		client.KindServicePolicy: `{"name":"api","peer_failover":{"peers":["z","a"]},"ports":[{"limits":{"requests":5},"name":"http"}],"subsets":{"all":{},"v1":{"version":"v1"}}}`,
		client.KindGateway:       `{"listeners":[{"name":"http","port":80,"protocol":"http"}],"name":"edge","sites":[{"compression":{},"hosts":["*"],"name":"all","service":"web"}]}`,
		client.KindAdoption:      `{"addresses":[{"address":"10.0.0.2:3306","node":"b"}],"floating_ips":["10.0.0.2"],"name":"db","open_ports":["admin"],"preserve_dialed_address":true,"stage":"closed"}`,
		client.KindRollout:       `{"guards":["errors\u003c1%"],"name":"api","steps":[0.1,5,100],"to":{"version":"v2"}}`,
		client.KindRoute:         `{"name":"api","rules":[{"mirror":{"percent":0.1,"subset":"v1"},"to":[{"subset":"v1","weight":0},{"service":"site-b:api","weight":2},{"weight":1}]}]}`,
	}
	for _, f := range client.Forms() {
		attributes := tfshape.Of(f)
		tree, err := tfshape.Read(attributes, json.RawMessage(specs[f.Kind]))
		if err != nil {
			t.Fatalf("%s: %v", f.Kind, err)
		}
		back, err := tfshape.Write(attributes, tree)
		if diff := cmp.Diff(specs[f.Kind], string(back)); diff != "" || err != nil {
			t.Errorf("%s: %v\n-spec +back\n%s", f.Kind, err, diff)
		}
	}
}

// TestNewerField: a field that this build does not know is not lost, but an error.
func TestNewerField(t *testing.T) {
	t.Parallel()
	for _, f := range client.Forms() {
		if _, _, err := f.Full(json.RawMessage(`{"of_the_future":1}`)); err == nil || !strings.Contains(err.Error(), "of_the_future") {
			t.Errorf("%s: %v", f.Kind, err)
		}
	}
}
