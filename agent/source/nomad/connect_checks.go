package nomad

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	healthcheck "github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/platform/nomad"
)

// scriptSlack is how late Nomad may be with the result of a script check. It covers one round of Nomad's sync with the agent.
const scriptSlack = 31 * time.Second

// connectChecks translates the job's checks into checks that run inside the allocation's network. It sets s.Redirects.
func (p placement) connectChecks(c *connected, s *source.Service) (all []catalog.Check, err error) {
	names := nomad.CheckNames{}
	for _, own := range c.Checks {
		kind, label := strings.ToLower(own.Type), cmp.Or(own.PortLabel, c.PortLabel)
		name := names.Next(own.Name, kind == "script")
		if kind == "script" {
			all = append(all, catalog.Check{
				Name: name, TTL: catalog.Duration(own.Interval + scriptSlack), InitialStatus: initialStatus(own),
			})
			continue
		}
		if strings.HasPrefix(label, "connect-") && kind == "tcp" {
			continue // it asks whether Envoy listens, and Nomad gets the instance's health instead
		}
		target, ok := p.checkTarget(c, own, label)
		if !ok {
			return nil, fmt.Errorf("check.port: %q of check %q is neither a number nor a port label of the group", label, own.Name)
		}
		check := catalog.Check{
			Name: name, Interval: max(catalog.Duration(own.Interval), catalog.MinCheckInterval), Timeout: catalog.Duration(own.Timeout),
			SuccessBeforePassing: own.SuccessBeforePassing, FailuresBeforeCritical: own.FailuresBeforeCritical,
			FailuresBeforeWarning: consul.WarningThreshold(own.FailuresBeforeWarning, own.FailuresBeforeCritical),
			InitialStatus:         initialStatus(own),
		}
		switch kind {
		case "tcp":
			check.TCP = target
		case "grpc":
			check.GRPC, check.GRPCService, check.TLS = target, own.GRPCService, own.GRPCUseTLS
		case "http":
			p.httpCheck(own, target, &check)

			if s.Redirects == nil {
				s.Redirects = map[string]healthcheck.Redirects{}
			}

			s.Redirects[name] = healthcheck.Redirects{TLSServerName: own.TLSServerName, TLSSkipVerify: own.TLSSkipVerify}
		default:
			return nil, fmt.Errorf("check.type: %q of check %q is not supported: use http, tcp, grpc or script", own.Type, own.Name)
		}
		if check.TLS || strings.HasPrefix(check.HTTP, "https:") {
			// A certificate for the host's address can't match the address that the check uses here, and the request stays in the allocation.
			check.TLSServerName = own.TLSServerName
			check.TLSSkipVerify = own.TLSSkipVerify || check.TLSServerName == ""
		}
		all = append(all, consul.WithUserAgent(check))
	}
	return all, nil
}

// initialStatus returns the status of a check until its first result, or "" for the default.
func initialStatus(own nomad.Check) catalog.Health {
	if status := catalog.Health(own.InitialStatus); status.Usable() {
		return status
	}

	return ""
}

func (p placement) httpCheck(own nomad.Check, target string, check *catalog.Check) {
	scheme := "http://"
	if strings.EqualFold(own.Protocol, "https") {
		scheme = "https://"
	}
	check.HTTP = scheme + target + "/" + strings.TrimPrefix(own.Path, "/")
	check.Method, check.Body = strings.ToUpper(own.Method), own.Body
	for name, values := range own.Header {
		if check.Header == nil {
			check.Header = map[string][]string{}
		}
		check.Header[name] = values
	}
}

// checkTarget returns the host:port in the allocation's network at which a check by Consul would arrive.
func (p placement) checkTarget(c *connected, own nomad.Check, label string) (target string, ok bool) {
	host, number := catalog.DefaultAddress, c.port(label)
	for _, mapped := range p.AllocatedResources.Shared.Ports {
		if mapped.Label == label || strconv.Itoa(mapped.Value) == label && own.AddressMode != "alloc" {
			if number = c.ports[mapped.Label]; p.inHost() {
				host = cmp.Or(mapped.HostIP, host)
			}
		}
	}
	if sidecar := c.Connect.SidecarService; sidecar != nil {
		host = sidecar.Proxy.Address().String()
		// Skip the listener of an exposed path, so that the check doesn't depend on it.
		paths := slices.DeleteFunc(sidecar.Proxy.ExposedPaths(), func(e nomad.ExposePath) bool { return c.port(e.ListenerPort) != number })
		if len(paths) > 0 {
			at := max(0, slices.IndexFunc(paths, func(e nomad.ExposePath) bool { return e.Path == own.Path }))
			host, number = catalog.DefaultAddress, portNumber(paths[at].LocalPathPort)
		}
	}
	return net.JoinHostPort(host, strconv.Itoa(int(number))), number != 0
}
