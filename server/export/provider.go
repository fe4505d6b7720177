package export

import (
	"bytes"
	"io/fs"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	hcljson "github.com/hashicorp/hcl/v2/json"

	"github.com/meshd/meshd/internal/inputfile"
)

// ProviderRequirement is the provider's entry in a required_providers block. Without it, Terraform looks for hashicorp/mesh.
const ProviderRequirement = `mesh = { source = "registry.terraform.io/meshd/mesh" }`

const requiredProviders = `# A module can have only one required_providers block. If yours already has one, move the mesh entry there.
terraform {
  required_providers {
    ` + ProviderRequirement + `
  }
}
`

// Module returns the configuration with a required_providers block, so that it works in an empty directory.
func (x *Terraform) Module() []byte {
	if len(x.text) == 0 {
		return []byte(requiredProviders)
	}
	return append([]byte(requiredProviders+"\n"), x.text...)
}

// FindRequiredProviders returns the name of the file that has a Terraform module's required_providers block, or "" if there is none, and
// reports whether the block lists the mesh provider. It skips files that it can't read.
func FindRequiredProviders(module fs.FS) (name string, hasMesh bool) {
	entries, _ := fs.ReadDir(module, ".") // an unreadable directory is the same as an empty one
	for _, entry := range entries {
		for _, settings := range blocksOf(parseModuleFile(module, entry.Name()), "terraform") {
			for _, block := range blocksOf(settings.Body, "required_providers") {
				providers, _ := block.Body.JustAttributes() // Terraform reports an invalid block
				return entry.Name(), providers["mesh"] != nil
			}
		}
	}
	return "", false
}

// parseModuleFile returns the contents of a Terraform or OpenTofu configuration file, and an empty body for any other file.
func parseModuleFile(module fs.FS, name string) hcl.Body {
	base, isJSON := strings.CutSuffix(name, ".json")
	if strings.HasPrefix(name, ".") || !strings.HasSuffix(base, ".tf") && !strings.HasSuffix(base, ".tofu") {
		return hcl.EmptyBody()
	}
	data, err := readModuleFile(module, name)
	if err != nil || !bytes.Contains(data, []byte("required_providers")) { // parsing a large export takes a lot of memory
		return hcl.EmptyBody()
	}
	// Both parsers return what they could read of a file with errors.
	if isJSON {
		file, _ := hcljson.Parse(data, name)
		return file.Body
	}
	file, _ := hclsyntax.ParseConfig(data, name, hcl.InitialPos)
	return file.Body
}

// maxModuleFile leaves room for an earlier export of a large mesh.
const maxModuleFile = 256 << 20

func readModuleFile(module fs.FS, name string) ([]byte, error) {
	file, err := module.Open(name)
	if err != nil {
		return nil, err
	}
	defer file.Close() //nolint:errcheck // opened read-only

	return inputfile.Limit{Bytes: maxModuleFile}.Read(file)
}

func blocksOf(body hcl.Body, kind string) hcl.Blocks {
	content, _, _ := body.PartialContent(&hcl.BodySchema{Blocks: []hcl.BlockHeaderSchema{{Type: kind}}})
	return content.Blocks
}
