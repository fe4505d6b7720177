package export

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/hcl/v2/hclwrite"
	"github.com/zclconf/go-cty/cty"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export/tfshape"
)

// Terraform builds a Terraform configuration, one resource at a time.
type Terraform struct {
	text      []byte // a syntax tree takes a hundred times as much memory
	imports   bool
	labels    map[string]bool
	addresses map[client.Kind]map[string]string // by kind and ID

	// form and attributes describe the kind that was added last. Deriving them takes reflection, and resources come grouped by kind.
	form       client.Form
	attributes []tfshape.Attribute
}

// NewTerraform returns an empty configuration. If imports is set, each resource gets an import block, which suits resources that already
// exist.
func NewTerraform(imports bool) *Terraform {
	return &Terraform{imports: imports, labels: map[string]bool{}, addresses: map[client.Kind]map[string]string{}}
}

// Bytes returns the configuration as terraform fmt would leave it.
func (x *Terraform) Bytes() []byte { return x.text }

// Add writes a resource's blocks. Its dependencies must be added first.
func (x *Terraform) Add(r client.Resource) error {
	if x.attributes == nil || x.form.Kind != r.Kind {
		form, err := formOf(r.Kind)
		if err != nil {
			return err
		}
		x.form, x.attributes = form, tfshape.Of(form)
	}
	form, attributes := x.form, x.attributes

	full, _, err := form.Full(r.Spec)
	if err != nil {
		return fmt.Errorf("this version cannot read it: %w", err)
	}
	meaning, err := tfshape.Read(attributes, full)
	if err != nil {
		return err
	}
	written, err := tfshape.Read(attributes, r.Spec)
	if err != nil {
		return err
	}
	file := hclwrite.NewEmptyFile()
	body, id := file.Body(), tfshape.ID(form, meaning)
	name := label(id, string(r.Kind), x.labels)
	if len(x.labels) > 1 {
		body.AppendNewline()
	}
	address := "mesh_" + string(r.Kind) + "." + name
	if x.addresses[r.Kind] == nil {
		x.addresses[r.Kind] = map[string]string{}
	}
	x.addresses[r.Kind][id] = address
	if x.imports {
		block := body.AppendNewBlock("import", nil).Body()
		block.SetAttributeRaw("to", hclwrite.TokensForIdentifier(address))
		block.SetAttributeValue("id", cty.StringVal(id))
	}
	block := body.AppendNewBlock("resource", []string{"mesh_" + string(r.Kind), name}).Body()
	setAttributes(block, attributes, written)
	if needs := x.needs(r.Kind, meaning); len(needs) > 0 {
		block.SetAttributeRaw("depends_on", hclwrite.TokensForTuple(needs))
	}
	x.text = append(x.text, file.Bytes()...) // Bytes formats the tokens
	return nil
}

// needs returns the exported resources that this one depends on, so that Terraform creates them before it and deletes them after it.
func (x *Terraform) needs(kind client.Kind, tree map[string]any) []hclwrite.Tokens {
	names := map[string]client.Kind{}
	switch {
	case len(kind.Parts()) == 2:
		namespace, _ := tree["namespace"].(string)
		names[namespace] = client.KindNamespace
	case kind == client.KindIntention:
		for _, end := range []string{"source", "destination"} {
			text, _ := tree[end].(string)
			namespace, _, _ := strings.Cut(text, "/") // a name in another trust domain needs no local namespace
			names[namespace] = client.KindNamespace
		}
	case kind == client.KindRole:
		policies, _ := tree["policies"].([]any)
		for _, policy := range policies {
			name, _ := policy.(string)
			names[name] = client.KindPolicy
		}
	}
	var all []hclwrite.Tokens
	for _, name := range slices.Sorted(maps.Keys(names)) {
		if address, exported := x.addresses[names[name]][name]; exported {
			all = append(all, hclwrite.TokensForIdentifier(address))
		}
	}
	return all
}

var notInLabels = regexp.MustCompile(`[^A-Za-z0-9_]+`)

// label returns a block name that is unique within its kind.
func label(id, kind string, taken map[string]bool) string {
	name := strings.Trim(notInLabels.ReplaceAllString(strings.ReplaceAll(id, "*", "all"), "_"), "_")
	if name == "" || name[0] >= '0' && name[0] <= '9' {
		name = "_" + name
	}
	free := name
	for n := 2; taken[kind+"."+free]; n++ {
		free = fmt.Sprintf("%s_%d", name, n)
	}
	taken[kind+"."+free] = true
	return free
}
