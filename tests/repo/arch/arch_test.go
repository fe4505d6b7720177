package arch_test

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/fstest"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/tests/repo/arch"
)

// loadCheckout parses this repository once for all tests, which must not modify the result.
var loadCheckout = sync.OnceValues(func() (*arch.Tree, error) {
	return arch.Load(os.DirFS("../../.."))
})

// TestImports holds the code to the list of imports, and to the rules of shape.
func TestImports(t *testing.T) {
	t.Parallel()
	tree, err := loadCheckout()
	if err != nil {
		t.Fatal(err)
	}
	if *update {
		if err := os.WriteFile("imports.txt", []byte(tree.ImportList()), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	problems, err := arch.CheckTree(os.DirFS("../../.."), tree)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range problems {
		t.Error(p)
	}
}

// sound is a module that breaks no rule.
func sound() map[string]string {
	return map[string]string{
		"go.mod":                      "module example.com/m\n\ngo 1.26\n",
		".gitignore":                  "/bin/\n*.test\n",
		"tests/repo/arch/imports.txt": "agent: catalog\nca/spiffe:\ncatalog: ca/spiffe\nserver/store:\nserver: catalog server/store\n",
		"ca/spiffe/id.go":             "// Package spiffe names.\npackage spiffe\n",
		"catalog/catalog.go":          "// Package catalog has nouns.\npackage catalog\n\nimport (\n\t\"fmt\"\n\n\t\"example.com/m/ca/spiffe\"\n)\n",
		"catalog/node.go":             "package catalog\n\nimport \"example.com/m/ca/spiffe\"\n",
		"catalog/catalog_test.go":     "// Tests import what they like.\npackage catalog_test\n\nimport \"example.com/m/server\"\n",
		"server/store/store.go":       "// Package store keeps.\npackage store\n",
		"server/server.go":            "// Package server composes.\npackage server\n\nimport (\n\t\"example.com/m/catalog\"\n\t\"example.com/m/server/store\"\n)\n",
		"agent/agent.go":              "// Package agent composes.\npackage agent\n\nimport \"example.com/m/catalog\"\n",
		"tests/e2e/e2e.go":            "// Package e2e tests.\npackage e2e\n\nimport \"example.com/m/server\"\n",
		"catalog/testdata/bad.go":     "package bad\n\nimport \"example.com/m/nowhere\"\n\nfunc init() {}\n",
		"pins/pins.go":                "//go:build pins\n\npackage pins\n\nimport _ \"example.com/m/agent\"\n",
		"bin/tool/main.go":            "package main\n",
		".cache/util/util.go":         "package util\n",
	}
}

// plant returns the sound module with files added or, where the text is
// empty, removed.
func plant(files map[string]string) fstest.MapFS {
	all := sound()
	maps.Copy(all, files)
	fsys := fstest.MapFS{}
	for name, text := range all {
		if text != "" {
			fsys[name] = &fstest.MapFile{Data: []byte(text), Mode: 0o644}
		}
	}
	return fsys
}

// listWith returns the list of imports with lines added, or changed.
func listWith(lines ...string) string {
	all := map[string]string{}
	for _, line := range slices.Concat(strings.Split(strings.TrimSpace(sound()["tests/repo/arch/imports.txt"]), "\n"), lines) {
		name, _, _ := strings.Cut(line, ":")
		all[name+":"] = line
	}
	var list strings.Builder
	for _, name := range slices.Sorted(maps.Keys(all)) {
		list.WriteString(all[name] + "\n")
	}
	return list.String()
}

// TestCheck plants one fault at a time into a sound module.
func TestCheck(t *testing.T) {
	t.Parallel()
	bothConsuls := "import (\n\t\"example.com/m/agent/consul\"\n\tplatform \"example.com/m/internal/platform/consul\"\n)\n"
	long := "// Package store keeps.\npackage store\n" + strings.Repeat("\n", arch.MaxLines-1)
	tests := map[string]struct {
		files map[string]string
		want  []string
	}{
		"sound": {},
		"import that the list does not have": {
			files: map[string]string{"agent/agent.go": "// Package agent composes.\npackage agent\n\nimport (\n\t\"example.com/m/ca/spiffe\"\n\t\"example.com/m/catalog\"\n)\n"},
			want:  []string{"agent imports ca/spiffe, which tests/repo/arch/imports.txt does not list; if that is the right direction: go test ./tests/repo/arch -update"},
		},
		"import that the list has and the code does not need": {
			files: map[string]string{"agent/agent.go": "// Package agent composes.\npackage agent\n"},
			want:  []string{"tests/repo/arch/imports.txt lists more than the code imports, or not in order: go test ./tests/repo/arch -update"},
		},
		"package for one platform without a comment": {
			files: map[string]string{"agent/leaf/leaf.go": "//go:build !linux && go1.26\n\npackage leaf\n", "tests/repo/arch/imports.txt": listWith("agent/leaf:")},
			want:  []string{"agent/leaf has no package comment"},
		},
		"folder with only tests": {
			files: map[string]string{"agent/dns/server_test.go": "package dns_test\n"},
		},
		"no package comment": {
			files: map[string]string{"agent/agent.go": "package agent\n\nimport \"example.com/m/catalog\"\n"},
			want:  []string{"agent has no package comment"},
		},
		"no package comment in tests": {
			files: map[string]string{"tests/e2e/e2e.go": "package e2e\n"},
			want:  []string{"tests/e2e has no package comment"},
		},
		"two package comments": {
			files: map[string]string{"catalog/node.go": "// Package catalog again.\npackage catalog\n\nimport \"example.com/m/ca/spiffe\"\n"},
			want:  []string{"catalog has 2 package comments, want 1: catalog.go, node.go"},
		},
		"root that knows its child": {
			files: map[string]string{
				"catalog/manifest/manifest.go": "// Package manifest reads.\npackage manifest\n",
				"catalog/node.go":              "package catalog\n\nimport (\n\t\"example.com/m/ca/spiffe\"\n\t\"example.com/m/catalog/manifest\"\n)\n",
				"tests/repo/arch/imports.txt":  listWith("catalog/manifest:", "catalog: ca/spiffe catalog/manifest"),
			},
			want: []string{"catalog imports catalog/manifest: a root of nouns and contracts knows no child that implements them"},
		},
		"part that knows its machine": {
			files: map[string]string{
				"server/api/api.go":           "// Package api serves.\npackage api\n\nimport \"example.com/m/server\"\n",
				"tests/repo/arch/imports.txt": listWith("server/api: server"),
			},
			want: []string{"server/api imports server: a part does not know the machine that it is built into"},
		},
		"Consul outside its home": {
			files: map[string]string{
				"agent/consul/consul.go":             "// Package consul bridges.\npackage consul\n\nimport \"example.com/m/internal/platform/consul\"\n",
				"internal/platform/consul/consul.go": "// Package consul reads.\npackage consul\n",
				"agent/plan/plan.go":                 "// Package plan builds.\npackage plan\n\n" + bothConsuls,
				"proxy/l7/l7.go":                     "// Package l7 serves.\npackage l7\n\n" + bothConsuls,
				"tests/repo/arch/imports.txt": listWith(
					"agent/consul: internal/platform/consul", "internal/platform/consul:",
					"agent/plan: agent/consul internal/platform/consul", "proxy/l7: agent/consul internal/platform/consul",
				),
			},
			want: []string{
				"agent/plan imports agent/consul: only the agent's root package imports agent/consul",
				"agent/plan imports internal/platform/consul: Consul's packages stay out of the data path and the planner",
				"proxy/l7 imports agent/consul: only the agent's root package imports agent/consul",
				"proxy/l7 imports internal/platform/consul: Consul's packages stay out of the data path and the planner",
			},
		},
		"agent that knows the server": {
			files: map[string]string{
				"agent/view/view.go":          "// Package view watches.\npackage view\n\nimport \"example.com/m/server/store\"\n",
				"tests/repo/arch/imports.txt": listWith("agent/view: server/store"),
			},
			want: []string{"agent/view imports server/store: agent and server meet only through server/meshpb and server/client"},
		},
		"server that knows the agent": {
			files: map[string]string{
				"server/rpc/rpc.go":           "// Package rpc serves.\npackage rpc\n\nimport \"example.com/m/agent\"\n",
				"tests/repo/arch/imports.txt": listWith("server/rpc: agent"),
			},
			want: []string{"server/rpc imports agent: agent and server meet only through server/meshpb and server/client"},
		},
		"code that imports tests": {
			files: map[string]string{
				"cmd/x/main.go":               "// Command x runs.\npackage main\n\nimport \"example.com/m/tests/e2e\"\n",
				"tests/repo/arch/imports.txt": listWith("cmd/x: tests/e2e"),
			},
			want: []string{"cmd/x imports tests/e2e: nobody imports tests"},
		},
		"shared code that imports the product": {
			files: map[string]string{
				"internal/text/text.go":       "// Package text quotes.\npackage text\n\nimport \"example.com/m/catalog\"\n",
				"tests/repo/arch/imports.txt": listWith("internal/text: catalog"),
			},
			want: []string{"internal/text imports catalog: shared code imports only other shared code"},
		},
		"platform client that imports more than the vocabulary": {
			files: map[string]string{
				"internal/platform/x/x.go":    "// Package x calls.\npackage x\n\nimport (\n\t\"example.com/m/ca/spiffe\"\n\t\"example.com/m/catalog\"\n\t\"example.com/m/server/store\"\n)\n",
				"tests/repo/arch/imports.txt": listWith("internal/platform/x: ca/spiffe catalog server/store"),
			},
			want: []string{"internal/platform/x imports server/store: clients of other systems import only shared code, catalog and ca"},
		},
		"vague folder": {
			files: map[string]string{
				"server/util/util.go":         "// Package util has all.\npackage util\n",
				"tests/repo/arch/imports.txt": listWith("server/util:"),
			},
			want: []string{"server/util: a folder is named for what it provides, not util"},
		},
		"folder at the top level": {
			files: map[string]string{"scripts/install.sh": "exit 0\n"},
			want: []string{"scripts: not a folder of the top level, which has " +
				"agent ansible ca catalog cmd docs intentions internal nomad proxy server terraform tests"},
		},
		"init": {
			files: map[string]string{"server/store/store.go": "// Package store keeps.\npackage store\n\nfunc init() {}\n"},
			want:  []string{"server/store/store.go:4: func init hides an order: use an explicit table or call"},
		},
		"init in a test": {
			files: map[string]string{"server/store/store_test.go": "package store_test\n\nfunc init() {}\n"},
			want:  []string{"server/store/store_test.go:3: func init hides an order: use an explicit table or call"},
		},
		"method named init": {
			files: map[string]string{"server/store/store.go": "// Package store keeps.\npackage store\n\ntype s struct{}\n\nfunc (s) init() {}\n"},
		},
		"long file": {
			files: map[string]string{"server/store/store.go": long},
			want:  []string{fmt.Sprintf("server/store/store.go has %d lines, more than %d: split it by noun", arch.MaxLines+1, arch.MaxLines)},
		},
		"long generated file": {
			files: map[string]string{"server/store/store.go": "// Code generated by x. DO NOT EDIT.\n\n" + long + "\nfunc init() {}\n"},
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, err := arch.Check(plant(tt.files))
			if err != nil {
				t.Fatal(err)
			}
			if diff := cmp.Diff(tt.want, got); diff != "" {
				t.Errorf("problems (-want +got):\n%s", diff)
			}
		})
	}
}

// TestCheckUnreadable is about modules of which nothing can be said: a file
// that the parser does not understand must not pass as an empty one.
func TestCheckUnreadable(t *testing.T) {
	t.Parallel()
	tests := map[string]struct {
		files map[string]string
		want  string
	}{
		"no list": {
			map[string]string{"tests/repo/arch/imports.txt": ""},
			"read the list of imports: open tests/repo/arch/imports.txt: file does not exist",
		},
		"no module": {
			map[string]string{"go.mod": "go 1.26\n"},
			"find the module's path: go.mod has no module line",
		},
		"no Go": {
			map[string]string{"agent/agent.go": "package\n"},
			"load module example.com/m: agent/agent.go:1:9: expected 'IDENT', found 'EOF'",
		},
		"no constraint": {
			map[string]string{"agent/agent.go": "//go:build linux &&\n\npackage agent\n"},
			"load module example.com/m: agent/agent.go: unexpected end of expression",
		},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			problems, err := arch.Check(plant(tt.files))
			if err == nil {
				t.Fatalf("no error; problems %q", problems)
			}
			if diff := cmp.Diff(tt.want, err.Error()); diff != "" {
				t.Errorf("error (-want +got):\n%s", diff)
			}
		})
	}
}

// TestLoad shows what counts as the module's source.
func TestLoad(t *testing.T) {
	t.Parallel()
	tree, err := arch.Load(plant(nil))
	if err != nil {
		t.Fatal(err)
	}
	want := []string{"agent", "ca/spiffe", "catalog", "server", "server/store", "tests/e2e"}
	if diff := cmp.Diff(want, slices.Sorted(maps.Keys(tree.Packages))); diff != "" {
		t.Errorf("packages (-want +got):\n%s", diff)
	}
	folders := []string{"agent", "ca", "ca/spiffe", "catalog", "pins", "server", "server/store", "tests", "tests/e2e", "tests/repo", "tests/repo/arch"}
	if diff := cmp.Diff(folders, tree.Folders); diff != "" {
		t.Errorf("folders (-want +got):\n%s", diff)
	}
}
