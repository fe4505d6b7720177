package resource

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshctl/cli"
)

// ValidateCommand returns the validate command.
func ValidateCommand(a *cli.App) *cobra.Command {
	var paths []string
	var services bool
	c := &cobra.Command{
		Use: "validate -f PATH", Short: "Validate manifests or service files offline", Args: cli.Exactly(0, "no arguments (use -f PATH)"),
		Long: `Check manifests for errors without contacting a server. With --services, check
service files instead, treating the files in each directory as one host's.`,
		Example: `  meshctl validate -f mesh.hcl
  meshctl validate --services -f /etc/meshd/services.d`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			what, n, err := validateFiles(cmd.Context(), a, paths, services)
			if err != nil {
				return err
			}
			if n == 1 {
				what += " is"
			} else {
				what += "s are"
			}
			t := cli.Table{Columns: []string{"VALID"}, Rows: [][]string{{strconv.Itoa(n)}}}
			return a.ShowText(fmt.Sprintf("%d %s valid\n", n, what), t, map[string]int{"valid": n})
		},
	}
	fileFlag(c, &paths)
	c.Flags().BoolVar(&services, "services", false, "validate service files, such as those in an agent's services.d")
	return cli.Reads(c)
}

// validateFiles validates manifests or service files, and returns what they define and how many.
func validateFiles(ctx context.Context, a *cli.App, paths []string, services bool) (what string, n int, err error) {
	if !services {
		resources, err := load(a, paths, false)
		return "resource", len(resources), err
	}

	if err := a.RejectNamespace("agents read service files as they are written"); err != nil {
		return "", 0, err
	}

	n, err = eachFile(a, paths, manifest.ShouldRead, definitionCheck(ctx, a))

	return "service definition", n, err
}

// definitionCheck returns a function that validates service files as an agent does. Files in the same directory are treated as one host's.
func definitionCheck(ctx context.Context, a *cli.App) func(name string, data []byte) (int, error) {
	hosts := map[string]*manifest.HostClaims{}
	conflicts := map[string]*capture.Conflicts{}
	return func(name string, data []byte) (int, error) {
		file, err := manifest.ReadServiceFile(name, data)
		if err != nil {
			return 0, err
		}
		definitions := file.Definitions
		if err := manifest.CheckDefinitionLimits(name, data); err != nil {
			return 0, err
		}
		folder := filepath.Dir(name)
		if hosts[folder] == nil {
			hosts[folder] = &manifest.HostClaims{}
			conflicts[folder] = &capture.Conflicts{}
		}
		for _, d := range definitions {
			for _, warning := range conflicts[folder].Add(ctx, d) {
				a.Note("warning: %s: %s", name, warning)
			}
		}
		return len(definitions) + len(file.NodeChecks), errors.Join(
			hosts[folder].Add(name, data, definitions), hosts[folder].AddNodeChecks(name, file.NodeChecks),
			manifest.CheckUpstreamNamespaces(name, data, definitions),
		)
	}
}

func fileFlag(c *cobra.Command, paths *[]string) {
	c.Flags().StringArrayVarP(paths, "filename", "f", nil, "manifest file (.hcl, .yaml, .json) or directory, or - for standard input (repeatable)")
	_ = c.MarkFlagFilename("filename", "hcl", "yaml", "yml", "json") // the flag was just defined
}

// isManifest reports whether a file in a directory should be read. Other files may belong to other tools.
func isManifest(path string) bool {
	return slices.Contains([]string{".hcl", ".yaml", ".yml", ".json"}, strings.ToLower(filepath.Ext(path)))
}

// eachFile calls check for every file, and returns the total number of items found. In directories, it reads only the files
// that listed accepts. It reports every problem in every file, not just the first.
func eachFile(a *cli.App, paths []string, listed func(string) bool, check func(name string, data []byte) (int, error)) (int, error) {
	if len(paths) == 0 {
		return 0, cli.Usage("no input specified: use -f FILE, -f DIRECTORY, or -f - for standard input")
	}
	files, err := expand(paths, listed)
	if err != nil {
		return 0, cli.Usage("%v", err)
	}
	total := 0
	var problems []error
	for _, file := range files {
		name, data, err := read(a, file)
		if errors.Is(err, manifest.ErrInvalid) {
			problems = append(problems, err)
			continue
		}
		if err != nil {
			return 0, cli.Usage("%v", err)
		}
		if len(files) > 1 && len(bytes.TrimSpace(data)) == 0 {
			problems = append(problems, &manifest.Error{File: name, Problem: "is empty: restore the file, or remove it"})
			continue
		}
		n, err := check(name, data)
		total += n
		if err != nil {
			problems = append(problems, err)
		}
	}
	if err := errors.Join(problems...); err != nil {
		return 0, err
	}
	if total == 0 {
		return 0, cli.Usage("no definitions found in %s", strings.Join(paths, ", "))
	}
	return total, nil
}

// hclStart matches input that starts, after any # comments, with an HCL comment, block or attribute. A YAML or JSON manifest
// can't, because its first word is quoted or followed by a colon.
var hclStart = regexp.MustCompile(`^(\s|#.*\n)*(//|/\*|\w[\w \t-]*["{=])`)

// stdinName returns a file name for standard input whose extension selects the format. JSON is read as YAML.
func stdinName(data []byte) string {
	if hclStart.Match(data) {
		return "stdin.hcl"
	}
	return "stdin.yaml"
}

func read(a *cli.App, file string) (name string, data []byte, err error) {
	if file == "-" {
		data, err = manifest.Read(a.In)
		return stdinName(data), data, err
	}
	data, err = manifest.ReadFile(file)
	return file, data, err
}

// expand replaces each directory with the manifests in it, sorted by name.
func expand(paths []string, listed func(string) bool) ([]string, error) {
	var files []string
	for _, p := range paths {
		if info, err := os.Stat(p); p == "-" || err == nil && !info.IsDir() {
			files = append(files, p)
			continue
		} else if err != nil {
			return nil, err
		}
		before := len(files)
		// The trailing slash makes WalkDir follow p if it is a symlink.
		err := filepath.WalkDir(p+string(filepath.Separator), func(path string, d fs.DirEntry, err error) error {
			switch {
			case err != nil || d.IsDir():
			case listed(path) && manifest.Mistyped(path) == "":
				files = append(files, path)
			case manifest.ShouldRead(path) && filepath.Ext(path) != ".conf": // other tools use .conf files
				return fmt.Errorf("%s would be skipped, because its name doesn't end in .hcl, .yaml or .json: rename the file, or remove it", path)
			}
			return err
		})
		if err != nil {
			return nil, err
		}
		if len(files) == before {
			return nil, fmt.Errorf("no definitions found in %s", p)
		}
	}
	return files, nil
}
