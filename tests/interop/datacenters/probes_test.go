//go:build integration

package datacenters_test

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/miekg/dns"

	"github.com/meshd/meshd/tests/testutil/check"
)

// These timeouts only end requests that hang.
const (
	requestTimeout = check.Timeout / 2
	dnsTimeout     = 20 * time.Second
)

// probe is a call or a lookup that the load repeats.
type probe struct {
	name string
	// from sends the request, and to runs the instance that it is about.
	from, to *host
	// send returns the response, or an error if the request failed.
	send func() (string, error)
	// want is the right response. It is empty if the request must fail.
	want string
	// fallback is the response after a failover, if the service has one.
	fallback string
	// remote reports whether the probe needs the link between the sites.
	remote bool
	lookup bool
}

// probes returns everything that the site's hosts call and look up.
func (s *site) probes() []*probe {
	cache := s.call("web", "cache", s, webToCache)
	cache.fallback = "cache in " + s.other.name

	return []*probe{
		s.call("web", "api", s, webToLocalAPI),
		s.call("web", "api", s.other, webToRemoteAPI),
		cache,
		s.call("batch", "files", s.other, batchToRemoteFiles),
		s.deniedCall(s, batchToLocalAPI),
		s.deniedCall(s.other, batchToRemoteAPI),
		s.dnsLookup("api.service.consul.", s),
		s.dnsLookup("api.service."+s.other.name+".consul.", s.other),
		s.httpLookup("/v1/health/service/api?passing", s),
		s.httpLookup("/v1/health/service/api?passing&dc="+s.other.name, s.other),
	}
}

func (s *site) call(caller, service string, target *site, port int) *probe {
	return &probe{
		name:   fmt.Sprintf("%s in %s calls %s in %s", caller, s.name, service, target.name),
		from:   s.frontend,
		to:     target.backend,
		send:   func() (string, error) { return s.frontend.get(port, "/") },
		want:   service + " in " + target.name,
		remote: target != s,
	}
}

func (s *site) deniedCall(target *site, port int) *probe {
	p := s.call("batch", "api", target, port)
	p.send = func() (string, error) { return s.frontend.get(port, "/denied") }
	p.want = ""
	return p
}

func (s *site) lookup(query string, target *site) *probe {
	return &probe{
		name:   fmt.Sprintf("%s looks up %s", s.name, query),
		from:   s.monitor,
		to:     target.backend,
		remote: target != s,
		lookup: true,
	}
}

func (s *site) dnsLookup(name string, target *site) *probe {
	p := s.lookup(name, target)
	p.send = func() (string, error) { return s.monitor.resolve(name) }
	p.want = target.backend.Address
	return p
}

func (s *site) httpLookup(path string, target *site) *probe {
	p := s.lookup(path, target)
	p.send = func() (string, error) { return s.monitor.findInstances(path) }
	p.want = fmt.Sprintf("%s:%d [in-%s] in %[3]s", target.backend.Address, apiPort, target.name)
	return p
}

// get returns the body of a successful response from a port on the host's loopback address.
func (h *host) get(port int, path string) (string, error) {
	client := &http.Client{Transport: transportFrom(h.Host), Timeout: requestTimeout}

	response, err := client.Get(fmt.Sprint("http://127.0.0.1:", port, path))
	if err != nil {
		return "", err
	}
	defer response.Body.Close() //nolint:errcheck // only read

	body, err := io.ReadAll(response.Body)
	if err != nil {
		return "", err
	}
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s: %s", response.Status, strings.TrimSpace(string(body)))
	}
	return string(body), nil
}

// findInstances returns the distinct instances that a health endpoint of Consul's API lists.
func (h *host) findInstances(path string) (string, error) {
	body, err := h.get(8500, path)
	if err != nil {
		return "", err
	}

	var entries []api.ServiceEntry
	if err := json.Unmarshal([]byte(body), &entries); err != nil {
		return "", err
	}

	var instances []string
	for _, entry := range entries {
		address := cmp.Or(entry.Service.Address, entry.Node.Address)
		instances = append(instances, fmt.Sprintf("%s:%d %v in %s", address, entry.Service.Port, entry.Service.Tags, entry.Node.Datacenter))
	}
	return joinDistinct(instances)
}

// resolve returns the addresses that Consul's DNS port has for a name.
func (h *host) resolve(name string) (string, error) {
	var conn net.Conn
	var err error
	h.Inside(func() { conn, err = net.Dial("udp", "127.0.0.1:8600") })
	if err != nil {
		return "", err
	}
	defer conn.Close() //nolint:errcheck // the lookup is over

	client := &dns.Client{Timeout: dnsTimeout}
	response, _, err := client.ExchangeWithConn(new(dns.Msg).SetQuestion(name, dns.TypeA), &dns.Conn{Conn: conn})
	if err != nil {
		return "", err
	}
	if response.Rcode != dns.RcodeSuccess {
		return "", errors.New(dns.RcodeToString[response.Rcode])
	}

	var addresses []string
	for _, record := range response.Answer {
		if a, ok := record.(*dns.A); ok {
			addresses = append(addresses, a.A.String())
		}
	}
	return joinDistinct(addresses)
}

// joinDistinct ignores duplicates, because both catalogs can list an instance while its host switches.
func joinDistinct(instances []string) (string, error) {
	if len(instances) == 0 {
		return "", errors.New("no instances")
	}

	slices.Sort(instances)
	return strings.Join(slices.Compact(instances), ", "), nil
}
