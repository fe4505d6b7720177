package resource

import (
	"context"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// inOtherNamespace reports whether a flag, the environment or the context selects a namespace other than the default one.
func inOtherNamespace(a *cli.App) bool {
	namespace := a.CurrentNamespace()
	return namespace != "" && namespace != catalog.DefaultNamespace
}

// applyNamespace puts the resources' unqualified names in the namespace of -n. It doesn't take a namespace from the environment or the
// context, because the files may have been written for the default namespace, and nothing in the command says which is meant.
func applyNamespace(a *cli.App, resources []manifest.Resource) error {
	if !inOtherNamespace(a) {
		return nil
	}

	namespace := a.CurrentNamespace()

	for i, r := range resources {
		fields := r.Unqualified()
		if len(fields) == 0 {
			continue
		}

		if a.Namespace == "" {
			return cli.Usage("%s: %s %s has a name without a namespace, and MESH_NAMESPACE or your context selects %s\n"+
				"  → add -n %s or -n default, or qualify the names in the file", r.Place(fields[0]), r.Kind, r.Name, namespace, namespace)
		}

		var err error
		if resources[i], err = r.In(namespace); err != nil {
			return err
		}
	}

	return nil
}

// portableSpec returns a spec from the servers in a form that apply reads back unchanged in the current namespace.
func portableSpec(a *cli.App, kind client.Kind, spec []byte) []byte {
	if !inOtherNamespace(a) {
		return spec
	}

	return manifest.Qualify(string(kind), spec, catalog.DefaultNamespace)
}

// checkPrunedNamespaces refuses to prune a resource that the files still describe, except that their unqualified names are now in
// another namespace. A new, different or forgotten -n would otherwise delete everything in the set.
func checkPrunedNamespaces(ctx context.Context, api *client.Client, req client.ApplyRequest, resources []manifest.Resource) error {
	if !req.Prune || req.Set == "" {
		return nil
	}

	pruned, err := prunedMembers(ctx, api, req.Set, resources)
	if err != nil {
		return err
	}

	for _, namespace := range namespacesOf(pruned) {
		for _, r := range resources {
			moved, err := r.In(namespace)
			if err != nil {
				continue // it can't have been applied in that namespace
			}

			if _, found := pruned[refOfManifest(moved).Path()]; found {
				return cli.Fail(cli.ExitConflict, "%s: --prune would delete %s %s, because the file's unqualified names are no longer in namespace %s\n"+
					"  → nothing was changed; add -n %s to keep that resource, or delete it first to move it",
					r.Place(""), r.Kind, moved.Name, namespace, namespace)
			}
		}
	}

	return nil
}

// prunedMembers returns the members of a set that aren't among the resources, by their paths.
func prunedMembers(ctx context.Context, api *client.Client, set string, resources []manifest.Resource) (map[string]client.Ref, error) {
	item, err := api.Get(ctx, client.Ref{Kind: client.KindSet, Parts: []string{set}})
	if client.CodeOf(err) == client.CodeNotFound {
		return map[string]client.Ref{}, nil
	}
	if err != nil {
		return nil, err
	}

	var status client.SetStatus
	if err := cli.Decode(item, new(any), &status); err != nil {
		return nil, err
	}

	pruned := map[string]client.Ref{}
	for _, member := range status.Members {
		pruned[member.Path()] = member
	}

	for _, r := range resources {
		delete(pruned, refOfManifest(r).Path())
	}

	return pruned, nil
}

// namespacesOf returns the namespaces in the resources' names, sorted.
func namespacesOf(refs map[string]client.Ref) []string {
	var namespaces []string

	for _, ref := range refs {
		for i, part := range ref.Kind.Parts() {
			if (part == "namespace" || part == "source_namespace") && catalog.CheckLabel(ref.Parts[i]) == nil {
				namespaces = append(namespaces, ref.Parts[i])
			}
		}
	}

	slices.Sort(namespaces)

	return slices.Compact(namespaces)
}

// refOfManifest returns the reference to a resource from a file.
func refOfManifest(r manifest.Resource) client.Ref {
	forms := client.Forms()
	return forms[slices.IndexFunc(forms, func(f client.Form) bool { return string(f.Kind) == r.Kind })].Ref(r.Value)
}
