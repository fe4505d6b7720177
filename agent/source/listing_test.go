package source_test

import (
	"net"
	"strconv"
	"testing"

	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestListed(t *testing.T) {
	t.Parallel()
	const mesh, udp = "10.0.0.1:7443", catalog.ProtocolUDP
	own, loopback := netns.Namespace{Inode: 7}, []uint16{80}
	at := func(address string) map[string]string { return map[string]string{"80/tcp": address} }
	for name, row := range map[string]struct {
		source.Service
		want string
	}{
		"on all addresses":      {source.Service{}, "10.0.0.1:80"},
		"on another address":    {source.Service{Definition: catalog.Definition{Address: "10.0.0.2"}}, "10.0.0.2:80"},
		"on loopback":           {source.Service{Loopback: loopback}, "127.0.0.1:80"},
		"on IPv6 loopback":      {source.Service{Definition: catalog.Definition{Address: "::1"}, Loopback: loopback}, "[::1]:80"},
		"external":              {source.Service{Definition: catalog.Definition{External: "db.example.com"}}, "db.example.com:80"},
		"not published":         {source.Service{Network: own}, ":0"},
		"published everywhere":  {source.Service{Network: own, Published: at("[::]:8080")}, "10.0.0.1:8080"},
		"published on address":  {source.Service{Network: own, Published: at("10.0.0.2:8080")}, "10.0.0.2:8080"},
		"published on loopback": {source.Service{Network: own, Published: at("127.0.0.1:8080")}, "127.0.0.1:8080"},
		"on its own loopback":   {source.Service{Network: own, Published: at(":8080"), Loopback: loopback}, ":0"},
		"malformed":             {source.Service{Network: own, Published: at("a b:8080")}, ":0"},
		"only TCP is published": {source.Service{Definition: catalog.Definition{Protocol: udp}, Network: own, Published: at(":8080")}, ":0"},
		"UDP is published":      {source.Service{Definition: catalog.Definition{Protocol: udp}, Network: own, Published: map[string]string{"80/udp": ":53"}}, "10.0.0.1:53"},
	} {
		row.Definition.Name, row.Definition.Port = "api", 80
		i := row.Definition.Instance("a", mesh)
		i.Listing = row.Listed(mesh)
		l := i.Locate(catalog.DefaultPort, false)
		if got := net.JoinHostPort(l.Host, strconv.Itoa(int(l.Port))); got != row.want || i.Validate() != nil {
			t.Errorf("%s: got %s (%v), want %s", name, got, i.Validate(), row.want)
		}
	}
}
