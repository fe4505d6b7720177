// Command meshctl is the command-line client for inspecting and operating a meshd service mesh.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/internal/cobraflag"
	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/internal/host"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/terminal"
)

// version is set at build time. If it's empty, release.Version provides a fallback.
var version string

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	os.Exit(run(ctx, os.Args[1:]))
}

func run(ctx context.Context, args []string) int {
	cobra.EnableCommandSorting = false // --help lists the most common commands first
	a := &cli.App{In: os.Stdin, Env: credential.Getenv, Version: release.Version(version)}
	a.Attach(os.Stdout, os.Stderr)
	if host.IsUnitHook(args) {
		return host.RunUnitHook(ctx, a)
	}
	root := rootCommand(a) //nolint:contextcheck // each command gets ctx from ExecuteContext below
	acceptQualifiedNames(root, "")
	root.SetArgs(args)
	if err := cobraflag.RejectRepeats(root, args); err != nil {
		a.Note("meshctl: %v", err)
		return cli.ExitUsage
	}
	abandoned, err := a.Interrupts.Run(ctx, func() error { return root.ExecuteContext(a.Intercept(ctx)) })
	a.StopProgress()
	if abandoned { // the command is still running, so the App isn't safe to use
		fmt.Fprintln(os.Stderr, "meshctl: interrupted")
		return cli.ExitInterrupted
	}
	if !cli.Unavailable(err) {
		a.UpdateContext(ctx)
	}
	if cli.ExitCode(err) == cli.ExitInterrupted {
		err = cli.Fail(cli.ExitInterrupted, "interrupted")
	}
	if err != nil {
		if text := a.WithTokenSource(err).Error(); text != "" {
			a.Note("meshctl: %s", terminal.Lines(text))
		}
	}
	return cli.ExitCode(err)
}
