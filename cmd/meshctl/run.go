package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/agent/localapi"
	"github.com/meshd/meshd/agent/procnet"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/system"
)

func runCommand(a *cli.App) *cobra.Command {
	var local cli.Agent
	var as string
	var upstreams []string
	c := &cobra.Command{
		Use:   "run --as SERVICE [--upstream SERVICE[.PORT][=LOCAL_PORT]]... -- COMMAND...",
		Short: "run a command with the identity and the upstreams of a service",
		Long: `Runs a command as a service of this host. Only the command and its descendants can
use its upstreams, and they close when it ends. meshctl becomes the command, so
signals and the exit code are the command's own.

For the upstream api, the command finds the address in MESH_UPSTREAM_API, and the
port alone in MESH_UPSTREAM_API_PORT.`,
		Example: `  meshctl run --as batch/report --upstream db=5432 -- psql -h 127.0.0.1
  meshctl run --as web --upstream api -- sh -c 'curl http://$MESH_UPSTREAM_API/'`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if !system.Linux {
				return cli.Usage("%v", system.NeedsLinux("meshctl run"))
			}
			if as == "" || len(args) == 0 {
				return cli.Usage("write the service and the command: meshctl run --as SERVICE -- COMMAND")
			}
			program, err := findProgram(args[0])
			if err != nil {
				return err
			}
			body, err := commandBody(a, as, upstreams)
			if err != nil {
				return err
			}
			var granted localapi.Command
			if err := local.Send(cmd.Context(), http.MethodPost, "/v1/agent/commands", body, &granted); err != nil {
				return err
			}
			return become(program, args, environment(os.Environ(), granted))
		},
	}
	c.Flags().StringVar(&as, "as", "", "the service that the command is")
	c.Flags().StringSliceVar(&upstreams, "upstream", nil, "a service to call, on a free local port unless you give one; by default those of the service's file")
	c.Flags().SetInterspersed(false) // the command's flags are its own
	local.Flag(c)
	return c
}

func commandBody(a *cli.App, as string, upstreams []string) ([]byte, error) {
	name, err := a.Name(as)
	if err != nil {
		return nil, err
	}
	command := localapi.Command{Service: name.String()}
	for _, text := range upstreams {
		text, local, fixed := strings.Cut(text, "=")
		service, port, _ := strings.Cut(text, ".")
		peer, service := catalog.CutPeer(service)
		destination, err := a.Name(service)
		u := catalog.Upstream{Service: catalog.WithPeer(peer, destination.String()), Port: port}
		if err == nil && fixed {
			u.LocalPort, err = parsePort(local)
		}
		if err != nil {
			return nil, err
		}
		command.Upstreams = append(command.Upstreams, u)
	}
	return json.Marshal(command)
}

func parsePort(text string) (uint16, error) {
	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil || port == 0 {
		return 0, cli.Usage("%q is no port: write a number from 1 to 65535", text)
	}
	return uint16(port), nil
}

// environment adds the addresses of a command's upstreams.
func environment(env []string, c localapi.Command) []string {
	set := func(name, value string) {
		env = append(slices.DeleteFunc(env, func(pair string) bool { return strings.HasPrefix(pair, name+"=") }), name+"="+value)
	}
	for _, u := range c.Upstreams {
		name := "MESH_UPSTREAM_" + strings.ToUpper(strings.NewReplacer("/", "_", "-", "_", ":", "_").Replace(strings.TrimSuffix(catalog.WithPeer(u.Peer(), u.Ref().Short())+"_"+u.Port, "_")))
		set(name, fmt.Sprintf("%s:%d", catalog.DefaultAddress, u.LocalPort))
		set(name+"_PORT", strconv.Itoa(int(u.LocalPort)))
	}
	return env
}

func findProgram(name string) (string, error) {
	program, err := exec.LookPath(name)
	if err != nil {
		return "", cli.Fail(cli.ExitNotFound, "%v", err)
	}
	return program, nil
}

// become returns only if it fails.
func become(program string, args, env []string) error {
	return fmt.Errorf("run %s: %w", program, syscall.Exec(program, args, env)) //nolint:gosec // the user's own command
}

const (
	defaultWait  = 30 * time.Second
	waitInterval = 10 * time.Millisecond
)

func waitCommand() *cobra.Command {
	var timeout catalog.Duration
	c := &cobra.Command{
		Use:   "wait LOCAL_PORT... [-- COMMAND...]",
		Short: "wait until upstreams listen, then run a command",
		Long: `A container starts some milliseconds before the agent can open its upstreams. As the
entry point of a container, this waits for them, and then becomes the command. It
needs no agent and no server, and makes no connection.`,
		Example: "  meshctl wait 9191 5432 -- /app/server",
		RunE: func(cmd *cobra.Command, args []string) error {
			var command []string
			if dash := cmd.ArgsLenAtDash(); dash >= 0 {
				args, command = args[:dash], args[dash:]
			}
			if len(args) == 0 {
				return cli.Usage("write the local ports of the upstreams: meshctl wait 9191 -- COMMAND")
			}
			if err := waitForPorts(cmd, args, cmp.Or(timeout.Std(), defaultWait)); err != nil || len(command) == 0 {
				return err
			}
			program, err := findProgram(command[0])
			if err != nil {
				return err
			}
			return become(program, command, os.Environ())
		},
	}
	cli.DurationVar(c, &timeout, "timeout", "how long to wait (default 30s)")
	return c
}

func waitForPorts(cmd *cobra.Command, ports []string, timeout time.Duration) error {
	var missing []netip.AddrPort
	for _, text := range ports {
		port, err := parsePort(text)
		if err != nil {
			return err
		}
		missing = append(missing, netip.AddrPortFrom(netip.MustParseAddr(catalog.DefaultAddress), port))
	}
	for late := time.After(timeout); ; {
		sockets, err := procnet.Scan()
		for _, s := range sockets {
			missing = slices.DeleteFunc(missing, s.Covers)
		}
		if err != nil || len(missing) == 0 {
			return err
		}
		select {
		case <-cmd.Context().Done():
			return cmd.Context().Err()
		case <-late:
			return cli.Fail(cli.ExitUnreachable, "no upstream listens at %s after %s\n  → run meshctl check --local on the host", missing[0], timeout)
		case <-time.After(waitInterval):
		}
	}
}
