package dns_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	wire "github.com/miekg/dns"

	"github.com/meshd/meshd/agent/dns"
	"github.com/meshd/meshd/agent/view"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/tests/testutil/check"
)

type topics = map[view.Topic]map[string][]byte

// host is a stand-in for the agent.
type host struct {
	snapshot atomic.Pointer[view.Snapshot]
	changed  changes.Signal
	online   atomic.Pointer[view.Connection]
	used     chan catalog.Name
	address  string
	server   *dns.Server
	stop     context.CancelFunc
}

func (h *host) Snapshot() *view.Snapshot                        { return h.snapshot.Load() }
func (h *host) Changed() <-chan struct{}                        { return h.changed.Next() }
func (h *host) Connection() (*view.Connection, <-chan struct{}) { return h.online.Load(), nil }

func (h *host) set(all topics) {
	h.snapshot.Store(view.NewSnapshot(catalog.Position{}, all))
	h.changed.Announce()
}

func name(s string) catalog.Name {
	n, _ := catalog.ParseName(s)
	return n
}

// service has instances at 10.0.0.1 and up. Each has a tag, the first is in a subset, the third is critical.
func service(instances int) map[string][]byte {
	items := map[string][]byte{
		"service": []byte(`{"name":"api","ports":[{"name":"http","default":true},{"name":"stats","protocol":"udp"}]}`),
		"policy":  []byte(`{"name":"api","subsets":{"new":{"version":"1"}}}`),
		"full-policy": []byte(`{"name":"api","subsets":{"new":{"version":"1"}},
			"subset_rules":[{"name":"top","tags":["Rack2"]}]}`),
	}
	for i := 1; i <= instances; i++ {
		key, health := fmt.Sprintf("n%d/api", i), "passing"
		if i == 3 {
			health = "critical"
		}
		items["status/"+key] = fmt.Appendf(nil, `{"health":%q}`, health)
		items["instance/"+key] = fmt.Appendf(nil, `{"service":"api","id":"api","node":"n%[1]d","mesh_address":"10.0.0.%[1]d:7443","weight":%[2]d,
			"tags":["Rack%[1]d"],"meta":{"version":"%[1]d"},"ports":[{"name":"http","port":8080},{"name":"stats","port":8125}]}`, i, min(i, 9))
	}
	return items
}

func mesh(more int) topics {
	addresses := map[string][]byte{"ranges": []byte(`{"ipv4":"240.0.0.0/4","ipv6":"fd00::/96"}`)}
	for i, s := range []string{"api", "shop/cart", "vault", "unused", "big", "declared"} {
		addresses[name(s).String()] = fmt.Appendf(nil, `"240.0.0.%d"`, i+1)
	}
	addresses["site-b:default/api"], addresses["site-b:shop/cart"] = []byte(`"240.0.2.1"`), []byte(`"240.0.2.2"`)
	addresses["shop/cart/primary"] = []byte(`"240.0.1.1"`)
	for i := range more {
		addresses[fmt.Sprint("payments/settlement-worker-", i)] = fmt.Appendf(nil, `"241.100.%d.%d"`, i/250, i%250+1)
	}
	return topics{
		view.Addresses(): addresses, view.Instances(name("api")): service(3), view.Instances(name("big")): service(201),
		view.Instances(name("vault")):                {"service": service(0)["service"], "denied": []byte(`{"reason":"no"}`)},
		view.Upstream(name("web"), name("declared")): service(1),
		view.Peers(): {},
	}
}

// uncaptured: the host excludes the address of the service "unused".
func uncaptured(a netip.Addr) string {
	if a.String() == "240.0.0.4" {
		return "excluded"
	}
	return ""
}

func start(tb testing.TB) *host {
	tb.Helper()
	return startWith(tb, dns.Config{}, dns.Host{}, dns.Place{})
}

// startWith adds the stand-ins for the agent to parts and place.
func startWith(tb testing.TB, cfg dns.Config, parts dns.Host, place dns.Place) *host {
	tb.Helper()
	h := &host{used: make(chan catalog.Name, 1)}
	h.set(mesh(0))
	parts.View, parts.Captured, parts.Reachable = h, func() bool { return false }, func(node string) bool { return node == "n2" }
	parts.Use = func(_, destination catalog.Name) error {
		select {
		case h.used <- destination:
		default:
		}
		return nil
	}
	place.Uncaptured, place.Callers = uncaptured, func() []catalog.Name { return []catalog.Name{name("web")} }
	if place.Restricted == nil {
		place.Restricted = func() []catalog.Name { return nil }
	}
	if err := cfg.Validate(); err != nil {
		tb.Fatal(err)
	}
	h.server = dns.New(cfg, parts)
	sockets := listen(tb)
	h.address = sockets.TCP.Addr().String()
	ctx, stop := context.WithCancel(context.WithoutCancel(tb.Context()))
	h.stop = stop
	var serving sync.WaitGroup
	serving.Go(func() { h.server.Serve(ctx, sockets, place) })
	tb.Cleanup(serving.Wait)
	tb.Cleanup(stop)
	return h
}

// listen opens a loopback port. The kernel picks a free TCP port, which may be taken for UDP.
func listen(tb testing.TB) (sockets dns.Sockets) {
	tb.Helper()
	var err error
	for range 20 {
		if sockets, err = dns.Listen(tb.Context(), "127.0.0.1:0", dns.Handover{}); err == nil {
			return sockets
		}
	}
	tb.Fatal(err)
	return sockets
}

// expect sends each question over UDP and TCP, and compares the description of the response.
func (h *host) expect(t *testing.T, responses map[string]string) {
	t.Helper()
	for question, want := range responses {
		for _, network := range []string{"udp", "tcp"} {
			if got := describe(h.exchange(t, network, packed(query(question)))); got != want {
				t.Errorf("%s over %s: got %s, want %s", question, network, got, want)
			}
		}
	}
}

// query takes "NAME TYPE".
func query(text string) *wire.Msg {
	n, kind, _ := strings.Cut(text, " ")
	return new(wire.Msg).SetQuestion(wire.Fqdn(n), wire.StringToType[kind])
}

func packed(m *wire.Msg) []byte {
	packet, _ := m.Pack()
	return packet
}

func (h *host) exchange(t *testing.T, network string, packets ...[]byte) *wire.Msg {
	t.Helper()
	conn, err := wire.Dial(network, h.address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close() //nolint:errcheck // the test is over
	conn.UDPSize = wire.MaxMsgSize
	_ = conn.SetDeadline(time.Now().Add(check.Timeout))
	for _, packet := range packets {
		_, _ = conn.Write(packet)
	}
	m, err := conn.ReadMsg()
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// describe returns the records, or the code with how long it may be cached.
func describe(m *wire.Msg) string {
	var all []string
	for _, rr := range m.Answer {
		all = append(all, strings.TrimPrefix(rr.String(), rr.Header().String()))
	}
	if slices.Sort(all); len(all) == 0 {
		all = []string{wire.RcodeToString[m.Rcode]}
	}
	for _, rr := range m.Ns {
		all = append(all, fmt.Sprint(rr.Header().Ttl, "s"))
	}
	return strings.Join(all, ", ")
}

func TestNames(t *testing.T) {
	t.Parallel()
	h := start(t)
	v6, _ := wire.ReverseAddr("fd00::f000:2")
	h.expect(t, map[string]string{
		"api.service.consul A":                         "REFUSED",
		"api.service.mesh A":                           "10.0.0.1, 10.0.0.2",
		"aPi.Default.SERVICE.mesh A":                   "10.0.0.1, 10.0.0.2",
		"api.service.mesh AAAA":                        "NOERROR, 1s",
		"api.service.mesh SRV":                         "1 1 8080 0a000001.addr.mesh., 1 2 8080 0a000002.addr.mesh.",
		"_stats._udp.top.api.default.service.mesh SRV": "1 2 8125 0a000002.addr.api.default.service.mesh.",
		"_stats._udp.new.api.default.service.mesh SRV": "1 1 8125 0a000001.addr.api.default.service.mesh.",
		"_stats._tcp.api.service.mesh SRV":             "NXDOMAIN, 5s",
		"_grpclb._tcp.api.service.mesh SRV":            "NXDOMAIN, 5s",
		"_tcp.api.service.mesh A":                      "NOERROR, 5s",
		"0a000002.addr.mesh A":                         "10.0.0.2",
		"rack2.api.default.service.mesh A":             "10.0.0.2",
		"rack3.api.default.service.mesh A":             "NOERROR, 1s",
		"rack2.api.service.mesh A":                     "NXDOMAIN, 5s",
		"vault.service.mesh A":                         "NOERROR, 1s",
		"declared.service.mesh A":                      "10.0.0.1",
		"unused.service.mesh A":                        "SERVFAIL",
		"unused.virtual.mesh A":                        "NOERROR, 1s",
		"unused.virtual.mesh AAAA":                     "fd00::f000:4",
		"cart.shop.virtual.mesh A":                     "240.0.0.2",
		"cart.shop.virtual.mesh AAAA":                  "fd00::f000:2",
		"cart.shop.virtual.mesh HTTPS":                 "NOERROR, 60s",
		"new.api.default.virtual.mesh A":               "NXDOMAIN, 5s",
		"api.virtual.site-b.mesh A":                    "240.0.2.1",
		"cart.shop.virtual.site-b.mesh A":              "240.0.2.2",
		"2.2.0.240.in-addr.arpa PTR":                   "cart.shop.virtual.site-b.mesh.",
		"shop.virtual.site-b.mesh A":                   "NOERROR, 5s",
		"virtual.site-b.mesh A":                        "NOERROR, 5s",
		"site-b.mesh A":                                "NOERROR, 5s",
		"vault.virtual.site-b.mesh A":                  "NXDOMAIN, 5s",
		"api.virtual.site-c.mesh A":                    "NXDOMAIN, 5s",
		"api.service.site-b.mesh A":                    "NXDOMAIN, 5s",
		"primary.cart.shop.virtual.mesh A":             "240.0.1.1",
		"_tcp.cart.shop.virtual.mesh A":                "NXDOMAIN, 5s",
		"1.1.0.240.in-addr.arpa PTR":                   "primary.cart.shop.virtual.mesh.",
		"cart.virtual.mesh A":                          "NXDOMAIN, 5s",
		"shop.virtual.mesh A":                          "NOERROR, 5s",
		"service.mesh NS":                              "NOERROR, 5s",
		"api.mesh A":                                   "NXDOMAIN, 5s",
		"2.0.0.240.in-addr.arpa PTR":                   "cart.shop.virtual.mesh.",
		v6 + " PTR":                                    "cart.shop.virtual.mesh.",
		"99.0.0.240.in-addr.arpa PTR":                  "NXDOMAIN, 5s",
		"1.0.0.10.in-addr.arpa PTR":                    "REFUSED",
		"api.service.mesh.example.com A":               "REFUSED",
		". NS":                                         "REFUSED",
	})
	h.set(nil)
	if got := describe(h.exchange(t, "udp", packed(query("api.virtual.mesh A")))); got != "SERVFAIL" {
		t.Errorf("before the first server: %s", got)
	}
}

// TestListedAddresses checks that a name leads to where the instance responds, not to its inner port on the host's address.
func TestListedAddresses(t *testing.T) {
	t.Parallel()
	h, all, items := start(t), mesh(0), service(2)
	for key, listing := range map[string]string{"instance/n1/api": `{"ports":{"http":"10.1.0.1:31000"}}`, "instance/n2/api": `{"ports":{"http":""}}`} {
		items[key] = slices.Concat([]byte(`{"listing":`+listing+`,`), items[key][1:])
	}
	all[view.Instances(name("api"))] = items
	h.set(all)
	h.expect(t, map[string]string{"api.service.mesh A": "10.1.0.1", "api.service.mesh SRV": "1 1 31000 0a010001.addr.mesh."})
}

// TestReasons: dig shows why there is no address.
func TestReasons(t *testing.T) {
	t.Parallel()
	h := start(t)
	for question, want := range map[string]string{
		"apii.virtual.mesh A":              "service default/apii does not exist or has no ports",
		"new.api.service.mesh A":           "service api/new does not exist or has no ports",
		"api.mesh A":                       "SERVICE[.NAMESPACE].virtual.mesh",
		"_web._tcp.api.service.mesh SRV":   "api has no such port",
		"rack9.api.default.service.mesh A": "this subset or tag",
		"unused.virtual.mesh A":            "excluded",
	} {
		if m := h.exchange(t, "udp", packed(query(question).SetEdns0(1232, false))); !strings.Contains(m.String(), want) {
			t.Errorf("want %q in:\n%v", want, m)
		}
	}
}

func TestFirstQueryWaits(t *testing.T) {
	t.Parallel()
	h := start(t)
	h.online.Store(&view.Connection{})
	go func() {
		all := mesh(0)
		all[view.Instances(<-h.used)] = service(1)
		h.set(all)
	}()
	if got := describe(h.exchange(t, "udp", packed(query("unused.service.mesh A")))); got != "10.0.0.1" {
		t.Errorf("the first query: %s", got)
	}
	if got := describe(h.exchange(t, "udp", packed(query("cart.shop.service.mesh A")), packed(query("api.virtual.mesh A")))); got != "240.0.0.1" {
		t.Errorf("behind a query that waits: %s", got)
	}
}

func TestLargeAnswers(t *testing.T) {
	t.Parallel()
	h := start(t)
	for asked, limit := range map[uint16]int{0: 512, 1: 512, 900: 900, 4096: 4096} {
		q := query("big.service.mesh SRV")
		if asked > 0 {
			q.SetEdns0(asked, false)
		}
		m := h.exchange(t, "udp", packed(q))
		if m.Compress = true; !m.Truncated || m.Len() > limit || m.Len() < limit-100 || (m.IsEdns0() != nil) != (asked > 0) {
			t.Errorf("with a buffer of %d: %d bytes\n%v", asked, m.Len(), m)
		}
	}
	for network, size := range map[string]uint16{"tcp": 512, "udp": wire.MaxMsgSize} {
		m := h.exchange(t, network, packed(query("big.service.mesh SRV").SetEdns0(size, false)))
		if m.Truncated || len(m.Answer) != 200 || len(m.Extra) != 201 {
			t.Errorf("over %s: %d records, %d additional records", network, len(m.Answer), len(m.Extra))
		}
	}
}

// badInput has packets by "CODE: what".
func badInput() map[string][]byte {
	good := packed(query("api.service.mesh A"))
	named := func(name string) []byte { return slices.Concat(good[:12], []byte(name), []byte{0, 1, 0, 1}) }
	with := func(at int, b byte) []byte { return slices.Replace(slices.Clone(good), at, at+1, b) }
	return map[string][]byte{
		"FORMERR: a pointer to itself":       named("\xc0\x0c"),
		"FORMERR: a loop through a label":    named("\x01a\xc0\x0c"),
		"FORMERR: a pointer past the end":    named("\xff\xff"),
		"FORMERR: a pointer into the header": named("\x04mesh\xc0\x04"),
		"FORMERR: a loop in another record":  append(with(11, 1), 0xc0, byte(len(good)), 0, 41, 2, 0, 0, 0, 0, 0, 0, 0),
		"FORMERR: a name of 400 bytes":       named(strings.Repeat("\x03abc", 100) + "\x00"),
		"FORMERR: oversize":                  slices.Concat(good, make([]byte, 60_000)),
		"FORMERR: a header alone":            good[:12],
		"FORMERR: no class":                  good[:len(good)-2],
		"FORMERR: two questions":             append(with(5, 2), good[12:]...),
		"FORMERR: a missing record":          with(11, 1),
		"REFUSED: ANY":                       packed(query("api.service.mesh ANY")),
		"REFUSED: AXFR":                      packed(query("mesh AXFR")),
		"REFUSED: IXFR":                      packed(new(wire.Msg).SetIxfr("mesh.", 1, "a.", "b.")),
		"NOTIMP: opcode 15":                  with(2, 15<<3),
		"NOTIMP: UPDATE":                     packed(new(wire.Msg).SetUpdate("mesh.")),
		"REFUSED: class CHAOS":               with(len(good)-1, 3),
	}
}

func TestBadInput(t *testing.T) {
	t.Parallel()
	h, all := start(t), badInput()
	for _, what := range slices.Sorted(maps.Keys(all)) {
		udp, tcp := describe(h.exchange(t, "udp", all[what])), describe(h.exchange(t, "tcp", all[what]))
		if t.Log(what); !strings.HasPrefix(what, udp) || udp != tcp {
			t.Errorf("%s by UDP, %s by TCP", udp, tcp)
		}
	}
	unknown := query("api.virtual.mesh A").SetEdns0(1232, false)
	unknown.Opcode = 15
	if m := h.exchange(t, "udp", packed(unknown)); m.Rcode != wire.RcodeNotImplemented || m.Opcode != 15 || m.IsEdns0() == nil {
		t.Errorf("an unknown opcode must be echoed, with an OPT record: %v", m)
	}
	future := query("api.virtual.mesh A").SetEdns0(1232, false)
	future.IsEdns0().SetVersion(1)
	response := packed(new(wire.Msg).SetReply(query("api.virtual.mesh A")))
	if m := h.exchange(t, "udp", response, []byte{1}, packed(future)); m.Rcode != wire.RcodeBadVers {
		t.Errorf("a response and a byte get no answer, and EDNS 1 gets BADVERS: %v", m)
	}
}

func FuzzQuery(f *testing.F) {
	for _, packet := range badInput() {
		f.Add(packet[:min(len(packet), 1300)])
	}
	for _, text := range []string{"_http._tcp.new.api.default.service.mesh SRV", "1.0.0.240.in-addr.arpa PTR", "0a000001.addr.mesh A"} {
		f.Add(packed(query(text).SetEdns0(4096, true)))
	}
	h := start(f)
	f.Fuzz(func(t *testing.T, packet []byte) {
		if len(packet) < 12 || len(packet) > 60_000 || packet[2]&0x80 != 0 {
			return
		}
		m := h.exchange(t, "udp", packet)
		if m.Id != binary.BigEndian.Uint16(packet) || !m.Response ||
			m.Authoritative && !wire.IsSubDomain("mesh.", m.Question[0].Name) && !wire.IsSubDomain("arpa.", m.Question[0].Name) {
			t.Errorf("answer: %v", m)
		}
	})
}

func heap() float64 {
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	return float64(m.HeapAlloc) / (1 << 20)
}

// TestLoad checks the memory that 10,000 services take, and that no query is lost.
func TestLoad(t *testing.T) {
	h := start(t)
	before := heap()
	h.set(mesh(10_000))
	if got := describe(h.exchange(t, "udp", packed(query("250.39.100.241.in-addr.arpa PTR")))); got != "settlement-worker-9999.payments.virtual.mesh." {
		t.Fatal(got)
	}
	more := heap() - before
	if t.Logf("10,000 services: %.1f MiB more live heap", more); 2*more > 8 { // the collector lets it double
		t.Error("that may need more than 8 MiB")
	}
	conn, err := net.Dial("udp", h.address)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close() //nolint:errcheck // the test is over
	buffer := make([]byte, 512)
	for i := range 5000 {
		packet := packed(query([]string{fmt.Sprintf("settlement-worker-%d.payments.virtual.mesh A", i%10_000), "api.service.mesh A", "api.service.mesh SRV"}[i%3]))
		_ = conn.SetDeadline(time.Now().Add(check.Timeout))
		_, _ = conn.Write(packet)
		if _, err := conn.Read(buffer); err != nil || buffer[7] == 0 {
			t.Fatalf("query %d got no records: %v", i, err)
		}
	}
}

func TestConfig(t *testing.T) {
	t.Parallel()
	for address, ok := range map[string]bool{"[::1]:53": true, "172.17.0.1:53": true, "0.0.0.0:53": false, "192.0.2.1:53": false, "localhost:53": false, "127.0.0.1": false} {
		if err := (dns.Config{Addresses: []string{address}}).Validate(); (err == nil) != ok {
			t.Errorf("%s: %v", address, err)
		}
	}
	clients := func(ranges ...string) dns.Config { return dns.Config{Forward: dns.ForwardAll, ForwardClients: ranges} }
	domains := func(all ...string) dns.Config { return dns.Config{Consul: &dns.ConsulConfig{Domains: all}} }
	for _, row := range []struct {
		cfg  dns.Config
		want string
	}{
		{dns.Config{Recursors: []string{"10.0.0.2", "[fd00::1]:5353", "fd00::2"}}, "<nil>"},
		{dns.Config{Recursors: []string{"dns.example.com"}}, "recursors[0]: invalid address"},
		{dns.Config{Recursors: []string{"0.0.0.0:7453"}}, "recursors[0]: invalid address"},
		{dns.Config{Recursors: []string{"[::ffff:127.0.0.1]:7453"}}, "own DNS address"},
		{dns.Config{Recursors: []string{"127.0.0.1"}, Addresses: []string{"127.0.0.1:53"}}, "own DNS address"},
		{dns.Config{Recursors: slices.Repeat([]string{"10.0.0.2"}, 5)}, "at most 4"},
		{dns.Config{Forward: "true"}, "forward: invalid value"},
		{dns.Config{ForwardClients: []string{"10.0.0.0/8"}}, `set forward = "all"`},
		{clients("172.17.0.0/16", "fd00::/64"), "<nil>"},
		{clients("10.0.0.0/7"), "open resolver"},
		{clients("0.0.0.0/0"), "open resolver"},
		{clients("10.0.0.1"), "CIDR range"},
		{domains("consul", "Consul.Example.com."), "<nil>"},
		{domains("."), "consul.domains[0]: invalid domain"},
		{domains("a b"), "invalid domain"},
		{domains("service.MESH"), "reserved"},
		{dns.Config{Consul: &dns.ConsulConfig{TokenFile: "token"}}, "consul.token_file: must be an absolute"},
	} {
		if err := row.cfg.Validate(); !strings.Contains(fmt.Sprint(err), row.want) {
			t.Errorf("%+v: got %v, want %q", row.cfg, err, row.want)
		}
	}
}
