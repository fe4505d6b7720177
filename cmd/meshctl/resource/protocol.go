package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// ServicesCommand returns the services command.
func ServicesCommand(a *cli.App) *cobra.Command {
	return CollectionCommand(a, client.KindService, protocolCommand(a))
}

func protocolCommand(a *cli.App) *cobra.Command {
	var port string
	var w waiter
	c := &cobra.Command{
		Use: "protocol SERVICE PROTOCOL", Short: "Change the protocol of a running service", Args: cli.Exactly(2, "a service and its protocol"),
		Long: `Change the protocol of a service's port on all hosts while the service is running.
The service files on those hosts can keep the old protocol until you update them.

An instance that declares http, http2, or grpc accepts only HTTP, so a change to
tcp or auto takes effect for each instance when you update its definition.`,
		Example: `  meshctl services protocol api http --wait
  meshctl services protocol billing/api grpc --port admin`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return correctProtocol(cmd.Context(), a, args[0], catalog.Protocol(strings.ToLower(args[1])), port, w)
		},
	}
	c.Flags().StringVar(&port, "port", "", "port name (default: the service's default port)")
	w.flags(c)
	return a.Writes(c)
}

func correctProtocol(ctx context.Context, a *cli.App, service string, next catalog.Protocol, portName string, w waiter) error {
	name, err := a.Name(service)
	if err != nil {
		return err
	}
	api, err := a.Client()
	if err != nil {
		return err
	}
	ref := client.Ref{Kind: client.KindService, Parts: []string{name.Namespace, name.Name}}
	item, err := api.Get(ctx, ref)
	if err != nil {
		return err
	}
	var spec catalog.Service
	if err := json.Unmarshal(item.Spec, &spec); err != nil {
		return fmt.Errorf("cannot decode service %s with this version of meshctl: %w", name.Short(), err)
	}
	port, ok := spec.Port(portName)
	if !ok {
		var names []string
		for _, p := range spec.Ports {
			names = append(names, p.Name)
		}
		return cli.Fail(cli.ExitNotFound, "service %s has no port %q; available ports: %s", name.Short(), portName, cmp.Or(strings.Join(names, ", "), "-"))
	}
	if port.Protocol == next {
		return w.unchanged(ctx, a, api, []catalog.Name{name}, item)
	}
	text, err := withProtocol(item.Spec, port, next)
	if err != nil {
		return err
	}
	return w.change(ctx, a, api, []catalog.Name{name}, func() (client.Result, error) { return put(ctx, a, api, ref, text, item.Revision) })
}

// withProtocol changes the protocol of one port in a spec, preserving any fields written by a newer version.
func withProtocol(text []byte, port catalog.ServicePort, next catalog.Protocol) ([]byte, error) {
	var spec map[string]any
	if err := json.Unmarshal(text, &spec); err != nil {
		return nil, err
	}
	ports, _ := spec["ports"].([]any)
	at := slices.IndexFunc(ports, func(p any) bool {
		fields, _ := p.(map[string]any)
		return fields["name"] == port.Name
	})
	if at >= 0 { // always true: the port came from this same spec
		fields, _ := ports[at].(map[string]any)
		fields["protocol"], fields["was"] = next, port.Protocol
		if !(catalog.ServicePort{Protocol: next, Was: port.Protocol}).Corrects(port) {
			delete(fields, "was") // instances that still declare the old protocol can't be treated as if they had the new one
		}
		if next != catalog.ProtocolHTTP {
			delete(fields, "upgrade")
		}
	}
	return json.Marshal(spec)
}

// markChanging returns a service's NAME:PROTOCOL list with the protocol that callers use on each port on which its instances differ.
func markChanging(ports []string, differences []client.PortDifference) []string {
	for _, d := range differences {
		text := d.Port + ":" + string(d.Protocol) + "(changing)"
		if at := slices.IndexFunc(ports, func(p string) bool { return strings.HasPrefix(p, d.Port+":") }); at >= 0 {
			ports[at] = text
		} else {
			ports = append(ports, text)
		}
	}
	return ports
}
