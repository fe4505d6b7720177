//go:build !linux

package main

import (
	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/cmd/internal/logs"
	"github.com/meshd/meshd/internal/system"
)

// linuxCommands returns placeholders that explain that these commands require Linux.
func linuxCommands(*logs.Output) (all []*cobra.Command) {
	for _, name := range []string{"init", "join", "service", "server", "dev", "sidecar"} {
		all = append(all, &cobra.Command{
			Use: name, Hidden: true, DisableFlagParsing: true,
			RunE: func(*cobra.Command, []string) error { return usageError{system.NeedsLinux("meshd " + name)} },
		})
	}
	return all
}

func useXDS(*agent.Agent) {}

func serverSockets() []string { return nil }

// actAsOwner does nothing: administrators and the service can use the same files.
func actAsOwner(string) error { return nil }
