//go:build linux

package main

import (
	"context"
	"errors"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/cmd/meshd/setup"
)

func joinCommand() *cobra.Command {
	var options setup.HostOptions
	var file string
	c := &cobra.Command{
		Use: "join", Short: "Set up this machine as a host, or as another server",
		Long: `Join this machine to a mesh, start the agent and the proxy under systemd, and wait
until they work. Without the package, also install the programs, the unit files and
the proxy's user. Running the command again changes only what is missing.

The join token is read from standard input or from a file, and never from the command
line. No token is needed if /etc/meshd/agent.hcl names a join rule.`,
		Example: `  # Join with a token from a server
  ssh srv sudo meshctl token join --node vm-a --services web | sudo meshd join

  # Join a Nomad client that has an API token in /etc/meshd/consul-api.token
  ssh srv sudo meshctl token join --node client-1 --services "'*'" | sudo meshd join --nomad

  # Discover the applications on a host that has already joined
  sudo meshd join --discover

  # Leave the mesh, and remove what the command created
  sudo meshd join --undo`,
		Args: func(c *cobra.Command, args []string) error {
			if err := refuseSecrets(append([]string{file, options.NodeName}, args...)...); err != nil {
				return err
			}
			return noArgs(c, args)
		},
	}
	flags, f := newSetupFlags(c, setup.Host), c.Flags()
	f.StringVar(&file, "token-file", "-", "file that contains the join token, or - for standard input")
	f.StringVar(&options.NodeName, "node-name", "", "name of this host in the mesh (default: the short hostname)")
	f.StringVar(&options.Advertise, "advertise", "", "IP address, interface or CIDR range at which other hosts reach this one (default: detected)")
	f.StringVar(&options.Zone, "zone", "", "zone that this host is in")
	f.BoolVar(&options.Discover, "discover", false, "also report this host's listeners and connections, and propose services for them")
	f.BoolVar(&options.Nomad, "nomad", false, "also prepare this machine's Nomad client to run Connect jobs")
	f.StringVar(&options.Datacenter, "datacenter", "", "with --nomad, the name of the Consul datacenter that this host is in")
	c.RunE = func(c *cobra.Command, _ []string) error {
		if options.Datacenter != "" && !options.Nomad {
			return usageError{errors.New("--datacenter requires --nomad")}
		}
		read := secretReader(c, "token-file", "join token")
		return flags.run(c, func(ctx context.Context, m setup.Machine) (*setup.Plan, error) { return m.Join(ctx, options, read) })
	}
	c.AddCommand(joinServerCommand())
	return c
}

func joinServerCommand() *cobra.Command {
	var options setup.ServerOptions
	var file string
	c := &cobra.Command{
		Use: "server ADDRESS", Short: "Set up this machine as another server of an existing mesh",
		Long: `Add this machine to the cluster of the server at ADDRESS, and start it under systemd.
Run three or five servers in total.

The cluster key is read from standard input or from a file, unless it is already in
/etc/meshd/cluster.key. It is verified against that server before anything changes.
ADDRESS can also be a DNS SRV name or exec=COMMAND.`,
		Example: `  # Fetch the cluster key over SSH, and join
  ssh srv-1 sudo cat /etc/meshd/cluster.key | sudo meshd join server 10.0.0.11 --trust-domain mesh.example.com

  # Leave the cluster, and remove what the command created
  sudo meshd join server --undo`,
	}
	flags := newSetupFlags(c, setup.JoinedServer)
	serverFlags(c, &options, "name of the mesh, as in the other servers' configuration")
	c.Flags().StringVar(&file, "cluster-key-file", "-", "file that contains the cluster key, or - for standard input")
	c.Args = func(_ *cobra.Command, args []string) error {
		if err := refuseSecrets(append([]string{file}, args...)...); err != nil {
			return err
		}
		if len(args) > 1 || !flags.undo && (len(args) == 0 || args[0] == "") {
			return usageError{errors.New("specify the address of one existing server; see meshd join server --help")}
		}
		return nil
	}
	c.RunE = func(c *cobra.Command, args []string) error {
		read := secretReader(c, "cluster-key-file", "cluster key")
		return flags.run(c, func(ctx context.Context, m setup.Machine) (*setup.Plan, error) {
			return m.JoinServer(ctx, args[0], options, read)
		})
	}
	return c
}
