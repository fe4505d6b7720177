package main

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/internal/cobraflag"
	"github.com/meshd/meshd/cmd/meshctl/cli"
)

// checkFlags rejects the flags that a command would otherwise ignore or misread. It runs before every command.
func checkFlags(a *cli.App, c *cobra.Command, args []string) error {
	if cli.EffectOf(c) != cli.EffectRead && cli.EffectOf(c) != cli.EffectWrite {
		return nil // it only prints help or completions
	}

	var given []*pflag.Flag
	c.Flags().Visit(func(f *pflag.Flag) { given = append(given, f) })

	usable := usableGlobalFlags(c, args)

	for _, f := range given {
		if isEmpty(f) && !mayBeEmpty(c, f.Name) {
			return cli.Usage("--%s is empty or 0: specify a value, or omit the flag to use the default", f.Name)
		}

		isGlobal := c.Root().PersistentFlags().Lookup(f.Name) == f
		if isGlobal && !slices.Contains(usable, f.Name) && f.Value.String() != f.DefValue {
			return cli.Usage("--%s does not apply to this use of %s: remove the flag", f.Name, c.CommandPath())
		}
	}

	if err := catalog.CheckLabel(a.Namespace); a.Namespace != "" && err != nil {
		return cli.Usage("invalid --namespace: %v", err)
	}

	return a.CheckFormat()
}

// isEmpty reports whether a flag looks like the result of an unset shell variable. It would select the default, which is often "all",
// "forever" or another mesh.
func isEmpty(f *pflag.Flag) bool {
	values := []string{f.Value.String()} // cli.DurationVar formats 0 as ""
	if list, ok := f.Value.(cobraflag.List); ok {
		values = list.GetSlice()
	}

	return len(values) == 0 || slices.ContainsFunc(values, func(value string) bool { return strings.TrimSpace(value) == "" })
}

// mayBeEmpty reports whether an empty or zero value of a flag means just that.
func mayBeEmpty(c *cobra.Command, flag string) bool {
	switch flag {
	case "reason", "description", "comment", "grace", "hold", "timeout", "confirm":
		return true
	case "policy", "role":
		return isUnder(c, "token update") // removes them from the token
	default:
		return false
	}
}

// usableGlobalFlags returns the global flags that a command honors, given its arguments and its own flags.
func usableGlobalFlags(c *cobra.Command, args []string) []string {
	flags := connectionFlags(c, args)

	if usesNamespace(c, args) {
		flags = append(flags, "namespace")
	}

	if !hasFixedFormat(c, args) {
		flags = append(flags, "output")
	}

	return flags
}

// connectionFlags returns the flags with which a command can select a mesh and authenticate to it.
func connectionFlags(c *cobra.Command, args []string) []string {
	switch {
	case isUnder(c, "capture", "completion", "context", "envoy", "import", "ingress export", "man", "run", "validate", "version", "wait"),
		isUnder(c, "audit verify", "operator keygen", "proxy restart", "snapshot inspect"),
		isUnder(c, "nodes leave") && len(args) == 0,
		flagValue(c, "local") == "true":
		return nil // it works offline, or through this host's agent
	case isUnder(c, "operator restart"):
		return []string{"addr"}
	case isUnder(c, "logout"):
		return []string{"context"}
	case isUnder(c, "login") && len(args) > 0:
		return []string{"ca-cert", "token-file"}
	case isUnder(c, "token login"):
		return []string{"addr", "ca-cert", "context"}
	default:
		return []string{"addr", "ca-cert", "context", "token-file"}
	}
}

// usesNamespace reports whether a command takes service names, or lists what is in a namespace. If that depends on a resource kind, the
// command calls App.RejectNamespace itself.
func usesNamespace(c *cobra.Command, args []string) bool {
	switch {
	case isUnder(c, "intention undo", "route undo", "token join list", "token join revoke"):
		return false
	case isUnder(c, "drain", "undrain"):
		return len(args) > 0 && strings.Contains(args[0], "/") // an instance, not a node
	case isUnder(c, "alerts history", "alerts silence"):
		return flagValue(c, "service") != ""
	default:
		return isUnder(c, "adopt", "apply", "can-i", "delete", "denials", "dependencies", "diff", "drill", "egress", "events", "explain",
			"export", "flows", "get", "ingress", "instances", "intention", "login", "nodes allow", "nodes deny", "rollout", "route", "run",
			"services", "tap", "token join", "top", "validate")
	}
}

// hasFixedFormat reports whether a command prints something that -o can't change, such as a certificate or another program's output.
func hasFixedFormat(c *cobra.Command, args []string) bool {
	switch {
	case flagValue(c, "dry-run") == "true":
		return false
	case isUnder(c, "snapshot save"):
		return slices.Contains(args, "-")
	case isUnder(c, "debug"):
		return flagValue(c, "out") == "-"
	case isUnder(c, "capture plan"):
		return flagValue(c, "rules") == "true"
	default:
		return isUnder(c, "ca csr", "ca roots", "completion", "envoy", "export", "ingress export", "run", "ui", "wait")
	}
}

// isUnder reports whether c is one of the named commands, or a subcommand of one.
func isUnder(c *cobra.Command, names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(cli.CommandName(c)+" ", name+" ") })
}

// flagValue returns the value of a flag, or "" if c has no such flag.
func flagValue(c *cobra.Command, name string) string {
	if f := c.Flags().Lookup(name); f != nil {
		return f.Value.String()
	}

	return ""
}
