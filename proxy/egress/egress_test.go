package egress_test

import (
	"bytes"
	"io"
	"net/netip"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/egress"
)

func TestFind(t *testing.T) {
	t.Parallel()
	rules := egress.Compile([]catalog.Egress{
		{Name: "*", Service: "all", Ports: []uint16{80, 22}},
		{Name: "*.example.com", Service: "wide"},
		{Name: "*.b.example.com", Service: "narrow"},
		{Name: "a.b.example.com", Service: "one"},
		{Name: "192.0.2.1", Service: "address"},
	})
	for authority, want := range map[string]string{
		"A.B.Example.Com.:443": "one", "x.a.b.example.com": "narrow", "b.example.com": "wide", "example.com": "all", "evilexample.com": "all",
		"b.example.com.evil.org": "all", "intranet": "all", "192.0.2.1": "address", "[::ffff:192.0.2.1]:80": "address",
		"b.example.com:22": "", "192.0.2.2": "", "[::1]": "", "2130706433": "", "0x7f.1": "", "0x7f000001": "", "192.0.2.1.": "", "[fe80::1%lo]:80": "",
		"api.service.mesh": "", "*.example.com": "", "a..example.com": "", "evil.org\x00.example.com": "", "\u212a.example.com": "", "": "", "a:0": "", "a:65616": "",
	} {
		got := ""
		if target, err := egress.ParseTarget(authority, egress.PortHTTP); err == nil {
			if rule, err := rules.Find(target); err == nil {
				got = rule.Service
			}
		}
		if got != want {
			t.Errorf("%q: rule of %q, want %q", authority, got, want)
		}
	}
}

func TestUsable(t *testing.T) {
	t.Parallel()
	own := []netip.Addr{netip.MustParseAddr("10.0.0.5"), netip.MustParseAddr("203.0.113.5")}
	usable := func(address string, listed ...string) bool {
		_, err := egress.Compile([]catalog.Egress{{Name: "*", Addresses: listed}})["*"].Usable([]netip.Addr{netip.MustParseAddr(address)}, own)
		return err == nil
	}
	for addresses, want := range map[string][2]bool{ // by default, and in a listed range
		"203.0.113.6 2001:db8::1 64:ff9b::cb00:7106":                                                            {true, true},
		"10.0.0.6 172.16.0.1 192.168.0.1 100.64.0.1 240.0.0.2 fd12::1 ::ffff:10.0.0.6 2002:a00:6::1 ::10.0.0.6": {false, true},
		"127.0.0.2 ::1 0.0.0.0 :: 10.0.0.5 203.0.113.5 ::ffff:127.0.0.1 64:ff9b::7f00:1 224.0.0.1 fe80::1%lo":   {false, false},
		"169.254.169.254 100.100.100.200 168.63.129.16 fd00:ec2::254 64:ff9b::a9fe:a9fe 255.255.255.255":        {false, false},
	} {
		for a := range strings.FieldsSeq(addresses) {
			if got := [2]bool{usable(a), usable(a, "0.0.0.0/0", "::/0")}; got != want {
				t.Errorf("%s: %v, want %v", a, got, want)
			}
		}
	}
	if !usable("10.0.0.5", "10.0.0.5") {
		t.Error("an address that is listed by itself is refused")
	}
}

type client struct {
	io.Reader
	io.Writer
}

func TestReadTunnel(t *testing.T) {
	t.Parallel()
	for _, row := range []struct{ request, target, answer string }{
		{"CONNECT a.example:443 HTTP/1.1\r\nHost: b.example\r\n\r\n", "a.example:443", ""},
		{"CONNECT [2001:db8::1]:22 HTTP/1.0\r\n\r\n", "[2001:db8::1]:22", ""},
		{"CONNECT a.example HTTP/1.1\r\n\r\n", "", "HTTP/1.1 400"},
		{"CONNECT u@a.example:443 HTTP/1.1\r\n\r\n", "", "HTTP/1.1 400"},
		{"CONNECT a.example:443 HTTP/1.1\r\nX: " + strings.Repeat("x", 9000) + "\r\n\r\n", "", "HTTP/1.1 400"},
		{"\x05\x02\x02\x00\x05\x01\x00\x03\x09a.example\x01\xbb", "a.example:443", "\x05\x00"},
		{"\x05\x01\x00\x05\x01\x00\x01\xc0\x00\x02\x01\x00\x50", "192.0.2.1:80", "\x05\x00"},
		{"\x04\x01\x00\x50\x00\x00\x00\x01\x00a.example\x00", "", "\x00\x5b"},
		{"\x05\x01\x02", "", "\x05\xff"},
		{"\x05\x01\x00\x05\x03\x00\x01\xc0\x00\x02\x01\x00\x50", "", "\x05\x00\x05\x07"},
	} {
		if !egress.IsTunnel([]byte(row.request)) {
			t.Errorf("%.60q is taken for a plain request", row.request)
		}
		in, out := bytes.NewBufferString(row.request+"early"), &bytes.Buffer{}
		tunnel, err := egress.ReadTunnel(client{in, out})
		if (err != nil) != (row.target == "") || err == nil && (tunnel.String() != row.target || in.String() != "early") || !strings.HasPrefix(out.String(), row.answer) {
			t.Errorf("%.60q: %v, %v; answered %q, left %.20q", row.request, tunnel.Target, err, out, in)
		}
	}
}

// FuzzTunnel: a gateway understands a target as the caller's proxy did.
func FuzzTunnel(f *testing.F) {
	f.Add("CONNECT A.example.:443 HTTP/1.1\r\n\r\n")
	f.Add("\x05\x01\x00\x05\x01\x00\x01\xc0\x00\x02\x01\x00\x50")
	f.Add("\x16\x03\x01\x00\x04\x01\x00\x00\x00")
	f.Fuzz(func(t *testing.T, request string) {
		if record, _, err := egress.ReadHello(strings.NewReader(request)); err == nil && !strings.HasPrefix(request, string(record)) {
			t.Errorf("the record became %q", record)
		}
		tunnel, err := egress.ReadTunnel(client{strings.NewReader(request), io.Discard})
		if err != nil {
			return
		}
		sent, _ := egress.ReadPreamble(bytes.NewReader(tunnel.Preamble()))
		if written, _ := egress.ParseTarget(tunnel.String(), 0); sent != tunnel.Target || written != sent {
			t.Errorf("%v became %v and %v", tunnel.Target, sent, written)
		}
	})
}
