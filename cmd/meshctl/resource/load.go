package resource

import (
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
)

// Load returns the resources in the given files and directories as they are written, so unqualified names are in the default namespace.
func Load(a *cli.App, paths ...string) ([]manifest.Resource, error) {
	return readManifests(a, paths, false)
}

// load returns the resources that a command's -f flags specify. prune says whether the command deletes what the files lack.
func load(a *cli.App, paths []string, prune bool) ([]manifest.Resource, error) {
	resources, err := readManifests(a, paths, prune)
	if err != nil {
		return nil, err
	}

	return resources, applyNamespace(a, resources)
}

func readManifests(a *cli.App, paths []string, prune bool) ([]manifest.Resource, error) {
	var all []manifest.Resource

	_, err := eachFile(a, paths, isManifest, func(name string, data []byte) (int, error) {
		more, err := manifest.Load(name, data, Kinds())
		if err == nil && len(more) == 0 && prune { // a template that failed may still have written its comments
			err = &manifest.Error{File: name, Problem: "defines no resources, so --prune would delete any that it had: restore the file, or remove it"}
		}

		all = append(all, more...)

		return len(more), err
	})

	return all, err
}
