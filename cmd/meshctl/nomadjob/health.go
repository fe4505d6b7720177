package nomadjob

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/platform/nomad"
)

// usualMetricsPort is where Consul's documentation has proxy-defaults put Envoy's metrics.
const usualMetricsPort = "9102"

// groupPorts indexes the ports of a group's network.
type groupPorts struct {
	// published has the labels and the inner numbers of the ports that are reachable from outside the allocation.
	published map[string]bool
	// inner maps a label to the number inside the allocation, if the job fixes it.
	inner map[string]string
}

func newGroupPorts(group nomad.Group) groupPorts {
	ports := groupPorts{published: map[string]bool{}, inner: map[string]string{}}
	for _, network := range group.Networks {
		for _, port := range slices.Concat(network.ReservedPorts, network.DynamicPorts) {
			ports.published[port.Label] = true

			number := cmp.Or(max(port.To, 0), port.Value)
			if number > 0 {
				ports.inner[port.Label] = strconv.Itoa(number)
				ports.published[strconv.Itoa(number)] = true
			}
		}
	}
	return ports
}

// health reports how a service's health and listing differ from Consul's.
func (j *judge) health(in string, service nomad.Service, extra serviceExtra) {
	if address, err := netip.ParseAddr(service.Address); err == nil && address.IsLinkLocalUnicast() {
		j.add(nomad.Unsupported, in, "service.address", "the agent rejects link-local addresses")
	}
	if service.Connect.SidecarService != nil && service.PortLabel != "" && !j.published[service.PortLabel] {
		j.add(nomad.Differs, in, "service.port", "isn't published, so the service has port 0 in Consul's API and in templates, and no SRV record")
	}

	for i, check := range service.Checks {
		j.check(in, check)
		j.search(in, extra.Checks[i].Command, extra.Checks[i].Args)
		if service.Proxied() {
			j.connectCheck(in, check)
		}
	}
}

func (j *judge) check(in string, check nomad.Check) {
	if !slices.Contains([]string{"http", "tcp", "grpc", "script"}, strings.ToLower(check.Type)) {
		j.add(Unevaluated, in, "check.type", fmt.Sprintf("%q is not one of http, tcp, grpc and script", check.Type))
	}
	if check.Interval > 0 && check.Interval < time.Second {
		j.add(nomad.Differs, in, "check.interval", "is raised to 1 second")
	}

	const notForwarded = "isn't sent after a redirect to another scheme, host or port"
	if len(check.Header) > 0 {
		j.add(nomad.Differs, in, "check.header", notForwarded)
	}
	if check.Body != "" {
		j.add(nomad.Differs, in, "check.body", notForwarded)
	}
}

// connectCheck reports the differences of a check that the agent runs inside the allocation.
func (j *judge) connectCheck(in string, check nomad.Check) {
	usesTLS := check.GRPCUseTLS || strings.EqualFold(check.Protocol, "https")
	if usesTLS && !check.TLSSkipVerify && check.TLSServerName == "" {
		j.add(nomad.Differs, in, "check.tls_server_name", "is empty, so the check doesn't verify the application's certificate")
	}
}

// envoyPorts reports what depends on the ports on which a sidecar's Envoy would serve metrics or readiness.
func (j *judge) envoyPorts(group nomad.Group) {
	ports := map[string]bool{}
	for _, service := range group.Services {
		if service.Connect.SidecarService == nil {
			continue
		}

		proxy := service.Connect.SidecarService.Proxy
		for _, key := range []string{"envoy_prometheus_bind_addr", "envoy_stats_bind_addr", "envoy_ready_bind_addr"} {
			if _, port, err := net.SplitHostPort(fmt.Sprint(proxy.Config[key])); err == nil {
				ports[port] = true
			}
		}

		exposed := slices.ContainsFunc(proxy.ExposedPaths(), func(path nomad.ExposePath) bool {
			return strconv.Itoa(path.LocalPathPort) == usualMetricsPort
		})
		if len(ports) == 0 && (exposed || j.published[usualMetricsPort]) {
			j.add(nomad.Differs, "service "+service.Name, "port "+usualMetricsPort, "appears to serve Envoy's metrics, which the job loses because no Envoy runs")
		}
	}

	for _, service := range group.Services {
		for _, check := range service.Checks {
			label := cmp.Or(check.PortLabel, service.PortLabel)
			if ports[cmp.Or(j.inner[label], label)] && check.Type != "script" {
				j.add(nomad.Unsupported, "service "+service.Name, "check.port", "the check calls Envoy, which doesn't run, so it never passes: remove the check")
			}
		}
	}
}
