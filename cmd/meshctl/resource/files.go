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
			what, listed, check := "resource", isManifest, func(name string, data []byte) (int, error) {
				resources, err := manifest.Load(name, data, Kinds())
				for _, r := range resources {
					a.Warn(r.Warnings)
				}
				return len(resources), err
			}
			if services {
				what, listed, check = "service definition", manifest.ShouldRead, definitionCheck(cmd.Context(), a)
			}
			n, err := eachFile(a, paths, listed, check)
			if err != nil {
				return err
			}
			if n == 1 {
				what += " is"
			} else {
				what += "s are"
			}
			_, err = fmt.Fprintf(a.Out, "%d %s valid\n", n, what)
			return err
		},
	}
	fileFlag(c, &paths)
	c.Flags().BoolVar(&services, "services", false, "validate service files, such as those in an agent's services.d")
	return cli.Reads(c)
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
		warnings, err := manifest.CheckDefinitionLimits(name, data)
		if err != nil {
			return 0, err
		}
		a.Warn(warnings)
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

// load reads and validates all resources in the given files and directories.
func load(a *cli.App, paths []string) ([]manifest.Resource, error) {
	var all []manifest.Resource
	_, err := eachFile(a, paths, isManifest, func(name string, data []byte) (int, error) {
		more, err := manifest.Load(name, data, Kinds())
		all = append(all, more...)
		return len(more), err
	})
	return all, err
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
	files, err := expand(a, paths, listed)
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
			a.Note("warning: %s is empty", name)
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
var hclStart = regexp.MustCompile(`^\x{feff}?(\s|#.*\n)*(//|/\*|\w[\w \t-]*["{=])`)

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
func expand(a *cli.App, paths []string, listed func(string) bool) ([]string, error) {
	var files []string
	for _, p := range paths {
		if info, err := os.Stat(p); p == "-" || err == nil && !info.IsDir() {
			files = append(files, p)
			continue
		} else if err != nil {
			return nil, err
		}
		// The trailing slash makes WalkDir follow p if it is a symlink.
		err := filepath.WalkDir(p+string(filepath.Separator), func(path string, d fs.DirEntry, err error) error {
			switch {
			case err != nil || d.IsDir():
			case listed(path) && manifest.Mistyped(path) == "":
				files = append(files, path)
			case manifest.ShouldRead(path) && filepath.Ext(path) != ".conf": // other tools use .conf files
				a.Note("warning: skipping %s: manifest file names must end in .hcl, .yaml, or .json", path)
			}
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return files, nil
}
