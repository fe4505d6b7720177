package resource

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

func gatewayRow(a *cli.App, i client.Item, spec gateway.Gateway, status client.GatewayStatus) []string {
	var listeners, hosts, services []string
	for _, l := range spec.Listeners {
		listeners = append(listeners, fmt.Sprintf("%d/%s", l.Port, l.Protocol))
	}
	for _, s := range spec.Sites {
		hosts = append(hosts, s.Hosts...)
	}
	for _, name := range spec.Services() {
		services = append(services, name.Short())
	}
	for _, u := range spec.Imports() {
		services = append(services, u.Service)
	}
	list := func(words []string) string { return excerpt(a, strings.Join(words, ",")) }
	return []string{i.Name, list(listeners), list(hosts), list(services), list(status.Nodes), strconv.FormatUint(i.Revision, 10)}
}
