// Package cli is the framework that all meshctl commands share: connections to the servers and
// the local agent, contexts, output formats, color, progress, dry runs, exit codes, and streams
// that reconnect.
package cli

import (
	"context"
	"encoding/json"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/client"
)

// An App is one invocation of meshctl: its standard streams, environment and global flags.
type App struct {
	// Peers is empty before LearnPeers.
	Peers Peers

	In io.Reader
	// Out and Err escape terminal control characters. terminal.Raw bypasses the escaping.
	Out, Err io.Writer
	Env      func(string) string
	// Version is meshctl's own version.
	Version string
	// Interrupts protects work from being abandoned after Ctrl-C.
	Interrupts Interrupts

	Address, CACert, TokenFile, ContextName, Namespace, Format string

	// DryRun is the value of --dry-run; see Writes.
	DryRun bool

	console *console    // nil before Attach
	chosen  meshContext // cached result of the context method
	session session
	learned string // PEM roots fetched by LearnRoots
	// tokenFrom describes the source of the token that was sent.
	tokenFrom string
}

// Flags defines the flags that every command has.
func (a *App) Flags(root *cobra.Command) {
	f := root.PersistentFlags()
	f.StringVar(&a.Address, "addr", "", "server addresses: HOST:7400[,HOST:7400]... or unix:///PATH (MESH_ADDR)")
	f.StringVar(&a.CACert, "ca-cert", "", "PEM file with the root certificates used to verify the servers (MESH_CACERT)")
	f.StringVar(&a.TokenFile, "token-file", "", "file containing the API token (MESH_TOKEN_FILE)")
	f.StringVar(&a.ContextName, "context", "", "context to use, as saved by meshctl login (MESH_CONTEXT)")
	f.StringVarP(&a.Namespace, "namespace", "n", "", "namespace for unqualified names (MESH_NAMESPACE)")
	f.StringVarP(&a.Format, "output", "o", "table", "output format: table, wide, json, yaml, csv or name")
	Keyword(f, "output")
	decimalFlags(root)
	root.SetFlagErrorFunc(func(c *cobra.Command, err error) error {
		return Usage("%v%s; see %s --help", err, nearFlag(c, err.Error()), c.CommandPath())
	})
}

// RejectNamespace returns an error if -n was given. reason says why the command can't use it.
func (a *App) RejectNamespace(reason string) error {
	if a.Namespace == "" {
		return nil
	}

	return Usage("--namespace does not apply, because %s: remove the flag", reason)
}

// Query returns a RunE function that checks -o, creates a client and calls body.
func (a *App) Query(body func(ctx context.Context, api *client.Client, args []string) error) func(*cobra.Command, []string) error {
	return func(c *cobra.Command, args []string) error {
		api, err := a.QueryClient()
		if err != nil {
			return err
		}
		return body(c.Context(), api, args)
	}
}

// QueryClient is like Client, but first rejects an unknown output format.
func (a *App) QueryClient() (*client.Client, error) {
	if err := a.CheckFormat(); err != nil {
		return nil, err
	}
	return a.Client()
}

// Group makes c a command that only has subcommands.
func Group(c *cobra.Command, sub ...*cobra.Command) *cobra.Command {
	c.Args, c.RunE = cobra.ArbitraryArgs, group
	c.AddCommand(sub...)
	return declare(c, EffectNone)
}

func group(c *cobra.Command, args []string) error {
	if len(args) == 0 {
		return c.Help()
	}
	c.SuggestionsMinimumDistance = 2
	near := c.SuggestionsFor(args[0])
	if begun := slices.DeleteFunc(slices.Clone(near), func(s string) bool { return !strings.HasPrefix(s, args[0]) }); len(begun) > 0 {
		near = begun // prefer prefix matches: an edit distance of 2 matches almost any short word
	}
	end := "."
	if len(near) > 0 {
		end = "; did you mean " + strings.Join(near, " or ") + "?"
	}
	return Usage("unknown command %q for %s%s See %s --help", args[0], c.CommandPath(), end, c.CommandPath())
}

// flagName matches flag names in the output of --help.
var flagName = regexp.MustCompile(`--([a-z-]+)`)

// nearFlag returns a "did you mean" suggestion if err is about an unknown flag, or "".
func nearFlag(c *cobra.Command, err string) string {
	unknown, ok := strings.CutPrefix(err, "unknown flag: --")
	if !ok {
		return ""
	}
	var have []string
	for _, m := range flagName.FindAllStringSubmatch(c.LocalFlags().FlagUsages()+c.InheritedFlags().FlagUsages(), -1) {
		have = append(have, m[1])
	}
	if near := catalog.Closest(unknown, have); near != "" {
		return ", did you mean --" + near + "?"
	}
	return ""
}

// Exactly requires n non-empty arguments. names describes them in the error.
func Exactly(n int, names string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		if len(args) != n {
			return Usage("%s takes %s, got %d; see %s --help", CommandName(c), names, len(args), c.CommandPath())
		}
		if i := slices.Index(args, ""); i >= 0 {
			return Usage("%s takes %s, but argument %d is empty", CommandName(c), names, i+1)
		}
		return nil
	}
}

// Existing requires one argument that names an existing object. An empty argument is reported as not found, because scripts
// rely on that exit code.
func Existing(name string) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) error {
		err := Exactly(1, name)(c, args)
		if err != nil && len(args) == 1 {
			return &client.Error{Code: client.CodeNotFound, Message: err.Error()}
		}
		return err
	}
}

// NoArgs rejects any argument.
func NoArgs(c *cobra.Command, args []string) error { return Exactly(0, "no arguments")(c, args) }

// Exclusive allows at most one of the flags. A switch that is turned off, as by --back=$BACK in a script, doesn't count.
func Exclusive(c *cobra.Command, flags ...string) {
	earlier := c.PreRunE // a command can have several groups
	c.PreRunE = func(c *cobra.Command, args []string) error {
		if earlier != nil {
			if err := earlier(c, args); err != nil {
				return err
			}
		}

		var given []string
		for _, name := range flags {
			flag := c.Flags().Lookup(name)
			if off := flag.Value.Type() == "bool" && flag.Value.String() == "false"; flag.Changed && !off {
				given = append(given, "--"+name)
			}
		}
		if len(given) > 1 {
			return Usage("%s cannot be used together; see %s --help", strings.Join(given, " and "), c.CommandPath())
		}
		return nil
	}
}

// CommandName returns a command's path without the binary name, which already prefixes every message.
func CommandName(c *cobra.Command) string {
	return strings.TrimPrefix(c.CommandPath(), c.Root().Name()+" ")
}

// Name parses a service name. An unqualified name is in the current namespace.
func (a *App) Name(s string) (catalog.Name, error) {
	n, err := catalog.ParseName(a.Qualify(s))
	if err != nil {
		return n, Usage("%v", err)
	}
	return n, nil
}

// Qualify adds the current namespace to an unqualified name.
func (a *App) Qualify(s string) string {
	ns := a.CurrentNamespace()
	if ns == "" || s == "" || s == "*" || strings.ContainsAny(s, "/:") { // labels aren't namespaced
		return s
	}
	return ns + "/" + s
}

// CurrentNamespace returns the namespace for unqualified names, or "" if none is set.
func (a *App) CurrentNamespace() string {
	kept := ""
	if one, err := a.context(); err == nil { // Client returns the error
		kept = one.Namespace
	}
	return a.first(a.Namespace, "MESH_NAMESPACE", kept)
}

// Decode decodes a resource's spec and, if status isn't nil, its status.
func Decode(i client.Item, spec, status any) error {
	if err := json.Unmarshal(i.Spec, spec); err != nil || status == nil || len(i.Status) == 0 {
		return err
	}
	return json.Unmarshal(i.Status, status)
}
