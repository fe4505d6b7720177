package api

import (
	_ "embed"
	"fmt"
	"maps"

	"go.yaml.in/yaml/v3"
)

// fieldDescriptions is separate from the Go types, because their comments use Go's names and aren't available at run time.
//
//go:embed openapi_fields.yaml
var fieldDescriptions []byte

// addDescriptions describes the collected schemas and their fields. It fails if a description's subject no longer exists.
func (s *schemas) addDescriptions() error {
	var bySchema map[string]map[string]string
	if err := yaml.Unmarshal(fieldDescriptions, &bySchema); err != nil {
		return fmt.Errorf("parse openapi_fields.yaml: %w", err)
	}

	for name, descriptions := range bySchema {
		schema, _ := s.all[name].(object)
		properties, ok := schema["properties"].(object)
		if !ok {
			return fmt.Errorf("openapi_fields.yaml describes the unknown schema %s", name)
		}

		for field, description := range descriptions {
			if field == "_" {
				schema["description"] = description
				continue
			}

			property, ok := properties[field].(object)
			if !ok {
				return fmt.Errorf("openapi_fields.yaml describes the unknown field %s of %s", field, name)
			}

			// Fields of the same type can share one schema.
			property = maps.Clone(property)
			property["description"] = description
			properties[field] = property
		}
	}

	return nil
}
