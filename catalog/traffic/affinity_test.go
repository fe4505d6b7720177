package traffic_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
)

// cookieHeader is the headers of a request that has only cookies.
type cookieHeader string

func (c cookieHeader) HeaderValue(name string, i int) ([]byte, bool) {
	return []byte(c), name == "cookie" && i == 0
}

func hashingOn(tb testing.TB, key traffic.Key, node string) *traffic.Router {
	tb.Helper()
	r, err := traffic.Compile(catalog.Name{Namespace: "default", Name: "api"}, "main", traffic.Plan{Node: node, Settings: traffic.Settings{Balance: traffic.Maglev, HashOn: key}})
	if err != nil {
		tb.Fatal(err)
	}
	return r
}

func TestHostsAgreeOnKeys(t *testing.T) {
	ip := netip.MustParseAddr
	for key, requests := range map[traffic.Key][3]traffic.Request{ // two with one key, and one with another
		{Path: true}:    {{Path: "/a"}, {Path: "/a", Query: "v=2"}, {Path: "/b"}},
		{Query: "room"}: {{Query: "room=a+b"}, {Query: "bedroom=1&r%6Fom=a%20b&room=c"}, {Query: "room=c"}},
		{Source: true}:  {{Client: ip("192.0.2.1")}, {Client: ip("::ffff:192.0.2.1")}, {Client: ip("192.0.2.2")}},
	} {
		var hashes [3]uint64
		for i, node := range []string{"a", "b", "a"} {
			r := hashingOn(t, key, node)
			hashes[i], _ = r.Hash(r.Choices[0], &requests[i])
		}
		if hashes[0] != hashes[1] || hashes[0] == hashes[2] {
			t.Errorf("%s: hashes %x", key.Describe(), hashes)
		}
	}
}

func TestAffinityCookie(t *testing.T) {
	const stem, first = "r=m1.00000000000000070000000000000009", "0000000000000000"
	for _, tt := range []struct {
		ttl, age     time.Duration
		cookie, want string
	}{
		{time.Hour, 0, "", stem + first + "; Path=/; HttpOnly; Max-Age=3600"},
		{time.Hour, 5 * time.Minute, stem + first, ""},
		{time.Hour, 6 * time.Minute, stem + first, stem + "0000000000000168; Path=/; HttpOnly; Max-Age=3600"},
		{0, 0, "", stem + first + "; Path=/; HttpOnly"},
		{0, time.Hour, stem + first, ""},
	} {
		c := hashingOn(t, traffic.Key{Cookie: "r", TTL: new(catalog.Duration(tt.ttl))}, "").Choices[0]
		if got := c.AppendCookie(nil, &traffic.Request{NewKey: 7, Headers: cookieHeader(tt.cookie)}, 9, time.Unix(0, 0).Add(tt.age), false); string(got) != tt.want {
			t.Errorf("%+v: got %q", tt, got)
		}
	}
}

func FuzzAffinityCookie(f *testing.F) {
	f.Add("r=m1." + strings.Repeat("f", 48))
	f.Add("a=b; r=m1.1")
	r := hashingOn(f, traffic.Key{Cookie: "r", TTL: new(catalog.Duration(time.Hour))}, "")
	f.Fuzz(func(t *testing.T, cookie string) {
		c, req := r.Choices[0], &traffic.Request{NewKey: 7, Headers: cookieHeader(cookie)}
		key, _ := r.Hash(c, req)
		if set := c.AppendCookie(nil, req, 9, time.Now(), true); len(set) > 0 {
			if a, ok := c.Affinity(&traffic.Request{Headers: cookieHeader(set)}); !ok || a.Key != key || a.Instance != 9 {
				t.Errorf("%q was replaced by %q", cookie, set)
			}
		}
	})
}
