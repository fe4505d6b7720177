//go:build integration

package consultest_test

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/consul/api"
	"github.com/miekg/dns"

	"github.com/meshd/meshd/tests/testutil/check"
)

// A directory is the HTTP API and the DNS server of either system.
type directory struct {
	client *api.Client
	dns    string
}

// responses maps queries to their results. It omits what only describes the system, such as indexes and sidecars.
type responses map[string]string

// query sends the catalog, health and DNS queries for all of a cluster's names.
func (d directory) query(c *cluster) responses {
	all := responses{}

	var names []string
	for _, w := range c.workloads {
		names = append(names, w.name)
	}
	for _, service := range c.services {
		names = append(names, service.name)
	}
	slices.Sort(names)

	for _, name := range slices.Compact(names) {
		all["catalog "+name] = d.catalog(name)
		all["health "+name] = d.health(name, false)
		all["passing "+name] = d.health(name, true)
		all["A "+name] = d.lookup(name, dns.TypeA)
		all["SRV "+name] = d.lookup(name, dns.TypeSRV)
		all["SRV primary."+name] = d.lookup("primary."+name, dns.TypeSRV)
	}

	return all
}

func (d directory) catalog(service string) string {
	rows, _, err := d.client.Catalog().Service(service, "", nil)
	if err != nil {
		return err.Error()
	}

	var lines []string
	for _, row := range rows {
		lines = append(lines, fmt.Sprintf("%s %s at %s:%d, tags %v, meta %v, weights %v, tagged addresses %v",
			row.ServiceName, row.ServiceID, cmp.Or(row.ServiceAddress, row.Address), row.ServicePort,
			row.ServiceTags, row.ServiceMeta, row.ServiceWeights, row.ServiceTaggedAddresses))
	}

	return sortedList(lines)
}

func (d directory) health(service string, onlyPassing bool) string {
	entries, _, err := d.client.Health().Service(service, "", onlyPassing, nil)
	if err != nil {
		return err.Error()
	}

	var lines []string
	for _, entry := range entries {
		lines = append(lines, entry.Service.ID+" is "+entry.Checks.AggregatedStatus())
	}

	return sortedList(lines)
}

// lookup replaces the targets of SRV records with their addresses.
func (d directory) lookup(name string, kind uint16) string {
	client := dns.Client{Timeout: check.Timeout}

	response, _, err := client.Exchange(new(dns.Msg).SetQuestion(name+".service.consul.", kind).SetEdns0(4096, false), d.dns)
	if err != nil {
		return err.Error()
	}

	addresses := map[string]string{}
	for _, record := range response.Extra {
		if a, ok := record.(*dns.A); ok {
			addresses[a.Hdr.Name] = a.A.String()
		}
	}

	var lines []string
	for _, record := range response.Answer {
		line := strings.TrimPrefix(record.String(), record.Header().String())
		if srv, ok := record.(*dns.SRV); ok {
			line = fmt.Sprintf("%s:%d with weight %d", cmp.Or(addresses[srv.Target], srv.Target), srv.Port, srv.Weight)
		}
		lines = append(lines, line)
	}

	return dns.RcodeToString[response.Rcode] + " " + sortedList(lines)
}

func sortedList(lines []string) string {
	return strings.Join(slices.Sorted(slices.Values(lines)), "; ")
}

func (r responses) differences(mesh responses) (all []string) {
	for _, query := range slices.Sorted(maps.Keys(r)) {
		if r[query] != mesh[query] {
			all = append(all, describeDifference(query, r[query], mesh[query]))
		}
	}

	return all
}

func describeDifference(what string, consul, mesh any) string {
	return fmt.Sprintf("%s\n\tConsul: %v\n\tmeshd:  %v", what, consul, mesh)
}
