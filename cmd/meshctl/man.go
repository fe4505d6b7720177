package main

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/system"
)

func manCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "man DIR", Short: "Write a man page for each command to a directory", Args: cli.Exactly(1, "a directory"),
		Example: "  meshctl man /usr/local/share/man/man1",
		RunE: func(cmd *cobra.Command, args []string) error {
			if info, err := os.Stat(args[0]); err == nil && !info.IsDir() {
				return cli.Fail(cli.ExitError, "%s is not a directory", args[0])
			}
			if a.DryRun {
				return a.ShowDryRun(cli.Change{Kind: "directory", Name: args[0], Change: "updated", Detail: "a man page would be written for each command"})
			}
			if err := os.MkdirAll(args[0], 0o755); err != nil { //nolint:gosec // man pages are public
				return err
			}
			n, err := writeManuals(cmd.Root(), args[0])
			if err != nil {
				return err
			}
			a.Note("wrote %d pages to %s", n, args[0])
			return nil
		},
	}
}

// writeManuals writes the man pages for a command and its subcommands, and returns the number of pages.
func writeManuals(c *cobra.Command, dir string) (int, error) {
	path := filepath.Join(dir, manName(c)+".1")
	if err := system.WriteFile(path, []byte(manual(c)), 0o644); err != nil {
		return 0, err
	}
	n := 1
	for _, sub := range documented(c) {
		more, err := writeManuals(sub, dir)
		if err != nil {
			return n, err
		}
		n += more
	}
	return n, nil
}

// documented returns the subcommands that have a manual, including those that are hidden from the overview.
func documented(c *cobra.Command) []*cobra.Command {
	return slices.DeleteFunc(slices.Clone(c.Commands()), func(sub *cobra.Command) bool {
		return sub.Name() == "help" || sub.Name() == cobra.ShellCompRequestCmd
	})
}

// manName returns the name of a command's page, such as "meshctl-intention-allow".
func manName(c *cobra.Command) string { return strings.ReplaceAll(c.CommandPath(), " ", "-") }

// manual renders a command's page with the man(7) macros.
func manual(c *cobra.Command) string {
	c.InitDefaultHelpFlag()
	var b strings.Builder
	fmt.Fprintf(&b, ".TH %q 1 \"\" \"meshctl %s\" \"meshd\"\n", strings.ToUpper(manName(c)), c.Root().Version)
	fmt.Fprintf(&b, ".SH NAME\n%s \\- %s\n", roff(manName(c)), roff(c.Short))
	fmt.Fprintf(&b, ".SH SYNOPSIS\n.B %s\n", roff(c.UseLine()))
	if c.Long != "" {
		b.WriteString(".SH DESCRIPTION\n")
		for paragraph := range strings.SplitSeq(c.Long, "\n\n") {
			if strings.Contains("\n"+paragraph, "\n  ") { // a table, whose lines must not be joined
				fmt.Fprintf(&b, ".PP\n.nf\n%s\n.fi\n", roff(paragraph))
			} else {
				fmt.Fprintf(&b, ".PP\n%s\n", roff(paragraph))
			}
		}
	}
	manFlags(&b, "OPTIONS", c.NonInheritedFlags().FlagUsages())
	manFlags(&b, "GLOBAL OPTIONS", c.InheritedFlags().FlagUsages())
	if c.Example != "" {
		fmt.Fprintf(&b, ".SH EXAMPLES\n.nf\n%s\n.fi\n", roff(c.Example))
	}
	var related []string
	if c.HasParent() {
		related = append(related, manName(c.Parent()))
	}
	for _, sub := range documented(c) {
		related = append(related, manName(sub))
	}
	if len(related) > 0 {
		fmt.Fprintf(&b, ".SH SEE ALSO\n%s(1)\n", roff(strings.Join(related, "(1), ")))
	}
	return b.String()
}

// manFlags shows flags as --help does.
func manFlags(b *strings.Builder, title, usages string) {
	if usages != "" {
		fmt.Fprintf(b, ".SH %s\n.nf\n%s\n.fi\n", title, roff(strings.TrimRight(usages, "\n")))
	}
}

// roff escapes backslashes, literal hyphens, and leading characters that roff would interpret as a request.
func roff(s string) string {
	lines := strings.Split(strings.NewReplacer(`\`, `\e`, "-", `\-`).Replace(s), "\n")
	for i, line := range lines {
		if strings.HasPrefix(line, ".") || strings.HasPrefix(line, "'") {
			lines[i] = `\&` + line
		}
	}
	return strings.Join(lines, "\n")
}
