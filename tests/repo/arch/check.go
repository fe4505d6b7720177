package arch

import (
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strings"
)

// MaxLines is how long a file that people write may be.
const MaxLines = 600

// Check holds the module at the root of fsys to every rule and returns what
// breaks one, sorted. An error means that nothing could be checked.
func Check(fsys fs.FS) ([]string, error) {
	tree, err := Load(fsys)
	if err != nil {
		return nil, err
	}

	return CheckTree(fsys, tree)
}

// CheckTree is like Check, for a module that is already loaded.
func CheckTree(fsys fs.FS, tree *Tree) ([]string, error) {
	list, err := fs.ReadFile(fsys, ImportsPath)
	if err != nil {
		return nil, fmt.Errorf("read the list of imports: %w", err)
	}
	problems := slices.Concat(
		tree.againstImports(string(list)),
		tree.layers(),
		tree.comments(),
		tree.folders(),
		tree.files(),
	)
	slices.Sort(problems)
	return problems, nil
}

// againstImports holds the imports to the list that was agreed on.
func (t *Tree) againstImports(list string) []string {
	const update = "if that is the right direction: go test ./tests/repo/arch -update"
	agreed := map[string][]string{}
	for line := range strings.Lines(list) {
		name, deps, _ := strings.Cut(strings.TrimSpace(line), ":")
		agreed[name] = strings.Fields(deps)
	}
	var problems []string
	for name, p := range t.Packages {
		if within(name, "tests") {
			continue
		}
		for _, dep := range p.Imports {
			if !slices.Contains(agreed[name], dep) {
				problems = append(problems, fmt.Sprintf("%s imports %s, which %s does not list; %s", name, dep, ImportsPath, update))
			}
		}
	}
	if len(problems) == 0 && list != t.ImportList() {
		problems = append(problems, ImportsPath+" lists more than the code imports, or not in order: go test ./tests/repo/arch -update")
	}
	return problems
}

// layers are the rules that no row may relax.
func (t *Tree) layers() []string {
	var problems []string
	for name, p := range t.Packages {
		for _, dep := range p.Imports {
			if why := forbidden(name, dep); why != "" {
				problems = append(problems, fmt.Sprintf("%s imports %s: %s", name, dep, why))
			}
		}
	}
	return problems
}

// forbidden says why the package name must not import dep, or "".
func forbidden(name, dep string) string {
	for _, vocabulary := range []string{"catalog", "ca", "intentions", "proxy"} {
		// ca/spiffe and intentions/jwt are pure leaves: the vocabulary of the vocabulary.
		if name == vocabulary && strings.HasPrefix(dep, vocabulary+"/") && dep != "ca/spiffe" && dep != "intentions/jwt" {
			return "a root of nouns and contracts knows no child that implements them"
		}
	}
	for _, machine := range []string{"server", "agent"} {
		if dep == machine && strings.HasPrefix(name, machine+"/") {
			return "a part does not know the machine that it is built into"
		}
	}
	switch {
	case within(dep, "tests") && !within(name, "tests"):
		return "nobody imports tests"
	case within(dep, "agent/consul") && name != "agent" && !within(name, "agent/consul") && !within(name, "tests"):
		return "only the agent's root package imports agent/consul"
	case dep == "internal/platform/consul" && (within(name, "proxy") || within(name, "agent/plan")):
		return "Consul's packages stay out of the data path and the planner"
	case within(name, "internal/platform"):
		if !within(dep, "internal") && !within(dep, "catalog") && !within(dep, "ca") {
			return "clients of other systems import only shared code, catalog and ca"
		}
		return ""
	case name == "internal/causes":
		if dep != "ca" && dep != "catalog" && dep != "proxy/flow" {
			return "causes imports only the packages whose errors and reports it classifies"
		}
		return ""
	case name == "internal/observation" && dep == "catalog":
		return "" // its reports name services and stages
	case name == "internal/hostcommand" && dep == "catalog":
		return "" // its durations are encoded like the API's
	case name == "internal/grant" && dep == "catalog", name == "internal/availability" && (within(dep, "catalog") || dep == "server/client"):
		return "" // rules about the SDK's types that aren't part of the SDK
	case within(name, "internal") && (!within(dep, "internal") || within(dep, "internal/platform") ||
		slices.Contains([]string{"internal/availability", "internal/causes", "internal/grant", "internal/hostcommand", "internal/observation"}, dep)):
		return "shared code imports only other shared code"
	case within(name, "agent") && within(dep, "server") && dep != "server/meshpb" && dep != "server/client":
		return "agent and server meet only through server/meshpb and server/client"
	case within(name, "server") && within(dep, "agent"):
		return "agent and server meet only through server/meshpb and server/client"
	default:
		return ""
	}
}

// comments wants one package comment per package, so that it has one place.
func (t *Tree) comments() []string {
	var problems []string
	for name, p := range t.Packages {
		switch len(p.Comments) {
		case 0:
			problems = append(problems, name+" has no package comment")
		case 1:
		default:
			problems = append(problems, fmt.Sprintf("%s has %d package comments, want 1: %s",
				name, len(p.Comments), strings.Join(p.Comments, ", ")))
		}
	}
	return problems
}

// folders wants the top level as it was agreed on, and every package named
// for what it provides.
func (t *Tree) folders() []string {
	topLevel := []string{
		"agent", "ansible", "ca", "catalog", "cmd", "docs", "intentions", "internal",
		"nomad", "proxy", "server", "terraform", "tests",
	}
	vague := []string{
		"base", "common", "helper", "helpers", "misc",
		"type", "types", "util", "utils",
	}
	var problems []string
	for _, name := range t.Folders {
		if slices.Contains(vague, path.Base(name)) {
			problems = append(problems, name+": a folder is named for what it provides, not "+path.Base(name))
		}
		if !strings.Contains(name, "/") && !slices.Contains(topLevel, name) && !t.onlyForTools(name) {
			problems = append(problems, fmt.Sprintf("%s: not a folder of the top level, which has %s",
				name, strings.Join(topLevel, " ")))
		}
	}
	return problems
}

// onlyForTools reports whether a folder holds nothing but Go files that no
// build includes, such as a list of tools to pin.
func (t *Tree) onlyForTools(folder string) bool {
	return t.unbuilt[folder] && !slices.ContainsFunc(t.Files, func(f File) bool { return within(f.Path, folder) })
}

// files holds single files to what reviewers would otherwise have to count.
func (t *Tree) files() []string {
	var problems []string
	for _, f := range t.Files {
		if f.Generated {
			continue
		}
		if f.Lines > MaxLines {
			problems = append(problems, fmt.Sprintf("%s has %d lines, more than %d: split it by noun", f.Path, f.Lines, MaxLines))
		}
		for _, line := range f.Inits {
			problems = append(problems, fmt.Sprintf("%s:%d: func init hides an order: use an explicit table or call", f.Path, line))
		}
	}
	return problems
}

// within reports whether name is folder or lies in it.
func within(name, folder string) bool {
	return name == folder || strings.HasPrefix(name, folder+"/")
}
