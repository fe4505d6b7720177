//go:build linux

package main

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshd/setup"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/internal/terminal"
)

func initCommand() *cobra.Command {
	var options setup.ServerOptions
	var hosts []string
	c := &cobra.Command{
		Use: "init", Short: "Set up this machine as the first server of a new mesh", Args: noArgs,
		Long: `Write the server's configuration and cluster key, start the server under systemd, and
print the line that adds each host. Without the package, also install the programs,
the unit file and the server's user.

Each --host gets a one-time join token that is valid for an hour, and can run only the
services that you list. Run the command again to add more hosts: it changes only what
is missing.`,
		Example: `  # Start a mesh in which vm-a may run web, and vm-b may run api and db
  sudo meshd init --trust-domain mesh.example.com --host vm-a=web --host vm-b=api,db

  # Invite hosts whose services "meshd join --discover" will propose
  sudo meshd init --host app= --host db=

  # Show what an undo would remove
  sudo meshd init --undo --force --dry-run`,
	}
	flags := newSetupFlags(c, setup.FirstServer)
	serverFlags(c, &options, "name of the mesh, which can't be changed later (default: HOSTNAME.mesh)")
	c.Flags().StringArrayVar(&hosts, "host", nil, "host to print a join line for, as NAME=SERVICE,SERVICE, or NAME= for no services yet; repeatable")
	c.RunE = func(c *cobra.Command, _ []string) error {
		nodes, err := parseHosts(hosts)
		if err != nil {
			return usageError{err}
		}
		if len(nodes) > 0 && !flags.dryRun { // the output contains their join tokens
			if err := system.ProtectOutput(terminal.Raw(c.OutOrStdout())); err != nil {
				return err
			}
		}
		return flags.run(c, func(ctx context.Context, m setup.Machine) (*setup.Plan, error) { return m.Init(ctx, options, nodes) })
	}
	return c
}

func serverFlags(c *cobra.Command, options *setup.ServerOptions, trustDomainUsage string) {
	c.Flags().StringVar(&options.TrustDomain, "trust-domain", "", trustDomainUsage)
	c.Flags().StringVar(&options.Advertise, "advertise", "", "hostname or IP address at which other machines reach this server (default: detected)")
}

func parseHosts(values []string) ([]catalog.Node, error) {
	var nodes []catalog.Node
	for _, value := range values {
		name, services, _ := strings.Cut(value, "=")
		node := catalog.Node{Name: name}
		if services != "" {
			node.Services = strings.Split(services, ",")
		}
		if err := node.Validate(); err != nil {
			return nil, fmt.Errorf("invalid --host %q: %w; expected NAME=SERVICE,SERVICE, such as vm-a=web", value, err)
		}
		if slices.ContainsFunc(nodes, func(n catalog.Node) bool { return n.Name == name }) {
			return nil, fmt.Errorf("--host %s is given twice: list all of its services in one flag, separated by commas", name)
		}
		nodes = append(nodes, node)
	}
	return nodes, nil
}
