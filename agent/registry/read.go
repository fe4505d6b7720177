package registry

import (
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Read returns the definitions currently in a directory, and the errors of all its files.
func Read(folder string) (all []catalog.Definition, err error) {
	found, err := New(Config{Folder: folder}).readFolder(time.Now(), nil)
	for _, name := range slices.Sorted(maps.Keys(found)) {
		all, err = append(all, found[name].definitions...), errors.Join(err, found[name].err)
	}
	return all, err
}
