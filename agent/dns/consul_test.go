package dns_test

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	wire "github.com/miekg/dns"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/internal/platform/consul"
)

// directory is a stand-in for the Consul API's catalog. tests/interop/consultest runs the real one.
type directory struct {
	err     atomic.Pointer[error]
	changed changes.Signal
	asked   changes.Signal
}

func (d *directory) Changed() <-chan struct{} { return d.changed.Next() }

func (d *directory) Node(node string) (string, error) {
	return map[string]string{"n1": "10.0.0.1", "vm-2-example": "fd00::2"}[node], nil
}

func (d *directory) Targets(service catalog.Name, port string, _ bool) ([]consul.Target, error) {
	if err := d.err.Load(); err != nil {
		d.asked.Announce()
		return nil, *err
	}
	at := func(host string, port uint16, node string, tags ...string) consul.Target {
		return consul.Target{Location: catalog.Location{Host: host, Port: port}, Node: node, Tags: tags, Weight: 1}
	}
	return map[string][]consul.Target{
		"api":          {at("10.0.0.1", 80, "n1", "Primary", "v1.2", "a b"), at("10.0.0.1", 81, "n1"), at("10.1.0.2", 80, "", "udp")},
		"billing-api":  {at("fd00::5", 80, "")},
		"node":         {at("10.0.0.7", 80, "")},
		"shop/cart":    {at("10.0.0.8", 80, "")},
		"portless":     {at("10.0.0.9", 0, "")},
		"rds":          {at("db.example.com", 5432, ""), at("not a host", 1, "")},
		"mixed":        {at("db.example.com", 5432, ""), at("10.0.0.3", 5432, "")},
		"local":        {at("n1.node.consul", 80, "")},
		"circular":     {at("circular.service.consul", 80, "")},
		"api:admin-ui": {at("10.0.0.1", 90, "n1", "Primary")},
	}[strings.TrimSuffix(service.Short()+":"+port, ":")], nil
}

func startConsul(tb testing.TB) (*host, *directory) {
	tb.Helper()
	cfg, d := dns.Config{Consul: &dns.ConsulConfig{Domains: []string{"consul", "Corp.Consul.example."}}}, &directory{}
	return startWith(tb, cfg, dns.Host{Consul: d, Datacenter: "dc1"}, dns.Place{}), d
}

func TestConsulNames(t *testing.T) {
	t.Parallel()
	h, _ := startConsul(t)
	const both, first = "10.0.0.1, 10.1.0.2", "1 1 80 n1.node.dc1.consul."
	const all = "1 1 80 0a010002.addr.dc1.consul., " + first + ", 1 1 81 n1.node.dc1.consul."
	h.expect(t, map[string]string{
		"api.service.consul A":                                  both,
		"API.Service.DC1.Consul A":                              both,
		"api.service.default.ns.default.ap.dc1.dc.consul A":     both,
		"api.service.corp.consul.example A":                     both,
		"api.service.consul AAAA":                               "NOERROR, 1s",
		"api.service.consul SRV":                                all,
		"_api._tcp.service.consul SRV":                          all,
		"api.service.Admin_UI.port.consul SRV":                  "1 1 90 n1.node.dc1.consul.",
		"_api._primary.service.admin-ui.port.dc1.dc.consul SRV": "1 1 90 n1.node.dc1.consul.",
		"api.service.other.port.consul SRV":                     "NXDOMAIN, 1s",
		"n1.node.admin-ui.port.consul A":                        "NXDOMAIN, 5s",
		"_api._tcp.consul SRV":                                  all,
		"_api._primary.dc1.consul SRV":                          first,
		"_api._primary.service.corp.consul.example SRV":         "1 1 80 n1.node.dc1.corp.consul.example.",
		"_api._udp.service.consul A":                            "10.1.0.2",
		"primary.api.service.consul A":                          "10.0.0.1",
		"v1.2.api.service.consul A":                             "10.0.0.1",
		`a\032b.api.service.consul A`:                           "10.0.0.1",
		"Billing_API.service.consul AAAA":                       "fd00::5",
		"node.service.consul A":                                 "10.0.0.7",
		"cart.service.shop.ns.consul A":                         "10.0.0.8",
		"cart.service.shop.dc1.consul A":                        "10.0.0.8",
		"portless.service.consul A":                             "10.0.0.9",
		"portless.service.consul SRV":                           "NOERROR, 1s",
		"rds.service.consul A":                                  "db.example.com.",
		"rds.service.consul SRV":                                "1 1 5432 db.example.com.",
		"mixed.service.consul A":                                "10.0.0.3",
		"local.service.consul A":                                "10.0.0.1, n1.node.consul.",
		"circular.service.consul A":                             "circular.service.consul.",
		"n1.node.dc1.consul A":                                  "10.0.0.1",
		"vm-2.example.node.consul AAAA":                         "fd00::2",
		"0a010002.addr.dc1.consul A":                            "10.1.0.2",
		"api.virtual.consul A":                                  "240.0.0.1",
		"cart.virtual.shop.ns.consul AAAA":                      "fd00::f000:2",
		"api.virtual.site-b.consul A":                           "240.0.2.1",
		"cart.virtual.shop.ns.site-b.peer.consul A":             "240.0.2.2",
		"unused.virtual.consul A":                               "NOERROR, 1s",
		"typo.virtual.consul A":                                 "NXDOMAIN, 5s",
		"typo.service.consul A":                                 "NXDOMAIN, 1s",
		"typo.api.service.consul A":                             "NXDOMAIN, 1s",
		"typo.node.consul A":                                    "NXDOMAIN, 5s",
		"0a01.addr.consul A":                                    "NXDOMAIN, 5s",
		"api.service.dc2.consul A":                              "NXDOMAIN, 5s",
		"api.service.other.peer.consul A":                       "NXDOMAIN, 5s",
		"api.service.other.ap.consul A":                         "NXDOMAIN, 5s",
		"api.query.consul A":                                    "NXDOMAIN, 5s",
		"api.consul A":                                          "NXDOMAIN, 5s",
		"service.dc1.consul A":                                  "NOERROR, 5s", // NXDOMAIN would also deny the names below it
		"dc1.consul A":                                          "NOERROR, 5s",
		"consul NS":                                             "NOERROR, 5s",
		"api.service.notconsul A":                               "REFUSED",
		"api.service.mesh A":                                    "10.0.0.1, 10.0.0.2",
	})
	if m := h.exchange(t, "udp", packed(query("api.service.consul SRV"))); len(m.Extra) != 2 {
		t.Errorf("want the address of each target:\n%v", m)
	}
}

func TestConsulCatalogUnavailable(t *testing.T) {
	t.Parallel()
	h, d := startConsul(t)
	d.err.Store(new(errors.New("cannot read /etc/meshd/token")))
	m := h.exchange(t, "udp", packed(query("node.service.consul A").SetEdns0(1232, false)))
	if m.Rcode != wire.RcodeServerFailure || !strings.Contains(m.String(), "meshctl check") || strings.Contains(m.String(), "/etc") {
		t.Errorf("with a bad token:\n%v", m)
	}
	d.err.Store(&consul.ErrNotLoaded)
	h.expect(t, map[string]string{"node.service.consul A": "SERVFAIL", "api.virtual.consul A": "240.0.0.1"})

	h.online.Store(&view.Connection{})
	asked := d.asked.Next()
	go func() {
		<-asked
		d.err.Store(nil)
		d.changed.Announce()
	}()
	h.expect(t, map[string]string{"node.service.consul A": "10.0.0.7"})
}

// NXDOMAIN would make clients drop the addresses that they have.
func TestUnknownIsNotAbsent(t *testing.T) {
	t.Parallel()

	far := &directory{}
	remote := func(string) (dns.ConsulRecords, <-chan struct{}, error) { return far, nil, nil }
	h := startWith(t, dns.Config{Consul: &dns.ConsulConfig{}}, dns.Host{Consul: &directory{}, Datacenter: "dc1", Remote: remote}, dns.Place{})

	all := mesh(0)
	delete(all, view.Peers())
	h.set(all)
	h.expect(t, map[string]string{
		"node.service.dc2.consul A": "SERVFAIL",
		"n1.node.dc2.consul A":      "SERVFAIL",
		"dc2.consul A":              "SERVFAIL",
		"node.service.dc1.consul A": "10.0.0.7",
	})

	all = mesh(0)
	all[view.Peers()] = map[string][]byte{"dc2": []byte(`{"datacenter":true}`)}
	h.set(all)
	h.expect(t, map[string]string{"node.service.dc2.consul A": "10.0.0.7", "node.service.dc3.consul A": "NXDOMAIN, 5s"})

	far.err.Store(new(errors.New("the service is withheld")))
	h.expect(t, map[string]string{"node.service.dc2.consul A": "SERVFAIL"})
}

// FuzzConsulName sends arbitrary labels, separated by dots, below the Consul domain.
func FuzzConsulName(f *testing.F) {
	for _, seed := range []string{"", "v1.2.api.service.dc1", "_api._tcp", "_._.service", "api.service.a.ns.b.ns", "dc.dc.dc", "0a.addr", `\.virtual`, "\xff\x00.node", "rds.service"} {
		f.Add(seed, wire.TypeA)
		f.Add(seed, wire.TypeSRV)
	}
	h, _ := startConsul(f)
	f.Fuzz(func(t *testing.T, labels string, kind uint16) {
		var raw []byte
		for label := range strings.SplitSeq(labels+".consul", ".") {
			if label = label[:min(len(label), 63)]; label != "" {
				raw = append(append(raw, byte(len(label))), label...)
			}
		}
		if len(raw) > 253 || kind >= wire.TypeTKEY && kind <= wire.TypeANY {
			return
		}
		m := h.exchange(t, "udp", slices.Concat(packed(query("consul A"))[:12], raw, []byte{0, byte(kind >> 8), byte(kind), 0, 1}))
		if !m.Authoritative || !m.Truncated && len(m.Answer) == 0 && (len(m.Ns) != 1 || m.Ns[0].Header().Name != "consul.") {
			t.Errorf("want records, or the domain's SOA record:\n%v", m)
		}
	})
}
