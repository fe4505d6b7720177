package cluster

import (
	"fmt"
	"maps"
	"slices"
)

// Problems lists what is wrong with a server that is still serving. The zero value is empty.
type Problems struct {
	// Texts have the format of catalog.Problem.Text.
	Texts []string
	// Kinds maps each text to its machine-readable kind, which identifies its alert.
	Kinds map[string]string
}

// Add appends a problem. It doesn't modify the previous slice and map, which may be shared.
func (p *Problems) Add(kind, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	kinds := map[string]string{text: kind}
	maps.Copy(kinds, p.Kinds)

	p.Texts, p.Kinds = append(slices.Clip(p.Texts), text), kinds
}
