package registry

import (
	"errors"
	"maps"
	"slices"

	"github.com/meshd/meshd/catalog"
)

// Read returns the definitions of a folder as they are written now, and the errors of all files.
func Read(folder string) (all []catalog.Definition, err error) {
	found, err := New(Config{Folder: folder}).readFolder()
	for _, name := range slices.Sorted(maps.Keys(found)) {
		all, err = append(all, found[name].definitions...), errors.Join(err, found[name].err)
	}
	return all, err
}
