//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/cmd/meshd/setup"
)

func serviceCommand() *cobra.Command {
	c := &cobra.Command{
		Use: "service", Short: "Add or remove a service or an upstream on this host", Args: noArgs,
		Example: "  sudo meshd service add api --port 8080 --protocol http\n  sudo meshd service remove api",
		RunE:    func(c *cobra.Command, _ []string) error { return c.Help() },
	}
	c.AddCommand(serviceAcceptCommand(), serviceAddCommand(), serviceRemoveCommand())
	return c
}

// serviceFlags describe a service on the command line.
type serviceFlags struct {
	port      uint16
	protocol  string
	upstreams []string
}

func (s *serviceFlags) parse(c *cobra.Command, args []string) (service setup.Service, err error) {
	if len(args) != 1 {
		return service, fmt.Errorf("specify one service, as NAME or NAMESPACE/NAME; see %s --help", c.CommandPath())
	}
	// An unset variable must not turn the removal of a part into the removal of the whole service.
	if f := c.Flags(); f.Changed("port") && s.port == 0 || f.Changed("upstream") && len(s.upstreams) == 0 {
		return service, errors.New("--port must be between 1 and 65535, and --upstream can't be empty")
	}
	service = setup.Service{Port: s.port, Protocol: catalog.Protocol(strings.ToLower(s.protocol))}
	if service.Name, err = catalog.ParseName(args[0]); err != nil {
		return service, fmt.Errorf("invalid service name %w", err)
	}
	for _, text := range s.upstreams {
		u, err := setup.ParseUpstream(text)
		if err != nil {
			return service, err
		}
		if service.Name.Namespace == catalog.DefaultNamespace {
			u.Service = strings.TrimPrefix(u.Service, catalog.DefaultNamespace+"/")
		}
		service.Upstreams = append(service.Upstreams, u)
	}
	return service, nil
}

func serviceAddCommand() *cobra.Command {
	var s serviceFlags
	c := &cobra.Command{
		Use: "add NAME", Short: "Add a service to this host, or an upstream to a service",
		Long: `Write the service's file in /etc/meshd/services.d, and wait until the agent has
registered it. If the service exists, its new port or upstreams are added to the file.
For health checks and other settings, edit the file.`,
		Example: `  # Receive calls for api on port 8080
  sudo meshd service add api --port 8080 --protocol http

  # Let web call api at 127.0.0.1:9191
  sudo meshd service add web --upstream api=9191`,
	}
	flags, f := newSetupFlags(c, ""), c.Flags()
	f.Uint16Var(&s.port, "port", 0, "port that the application listens on")
	f.StringVar(&s.protocol, "protocol", "", "protocol of the port: auto, http, http2, grpc, tcp or udp (default auto)")
	f.StringSliceVar(&s.upstreams, "upstream", nil, "service to call through a local port, as SERVICE[.PORT]=LOCAL_PORT; repeatable")
	c.RunE = func(c *cobra.Command, args []string) error {
		service, err := s.parse(c, args)
		if err != nil {
			return usageError{err}
		}
		if s.port == 0 && (s.protocol != "" || len(s.upstreams) == 0) {
			return usageError{errors.New("specify --port for a service that receives calls, or only --upstream for one that just makes them")}
		}
		for i, u := range service.Upstreams {
			if u.LocalPort == 0 {
				return usageError{fmt.Errorf("upstream %q needs a local port, as in api=9191", s.upstreams[i])}
			}
			if err := manifest.CheckUpstreamNamespace(service.Name, u); err != nil {
				return usageError{fmt.Errorf("upstream %w", err)}
			}
		}
		return flags.run(c, func(ctx context.Context, m setup.Machine) (*setup.Plan, error) { return m.AddService(ctx, service) })
	}
	return c
}

func serviceRemoveCommand() *cobra.Command {
	var s serviceFlags
	c := &cobra.Command{
		Use: "remove NAME", Aliases: []string{"rm"}, Short: "Remove a service from this host, or an upstream from a service",
		Long: `Undo "meshd service add". With --port or --upstream, remove only those parts. The
file is deleted when nothing is left in it. Files that were edited by hand are never
changed.

For a service from "meshd service accept", wait for its open mesh sessions, and also
remove its unit's drop-in. Removing the host's last service turns off traffic capture
if that command turned it on.`,
		Example: "  sudo meshd service remove web --upstream api\n  sudo meshd service remove api",
	}
	flags, f := newSetupFlags(c, ""), c.Flags()
	force := f.Bool("force", false, "remove an accepted service even if calls could fail")
	f.Uint16Var(&s.port, "port", 0, "remove only this port")
	f.StringSliceVar(&s.upstreams, "upstream", nil, "remove only this upstream, as SERVICE[.PORT][=LOCAL_PORT]; repeatable")
	c.RunE = func(c *cobra.Command, args []string) error {
		service, err := s.parse(c, args)
		if err != nil {
			return usageError{err}
		}
		return flags.run(c, func(ctx context.Context, m setup.Machine) (*setup.Plan, error) { return m.Remove(ctx, service, *force) })
	}
	return c
}
