package agent

import (
	"testing"

	"github.com/meshd/meshd/agent/dns"
)

func TestAllocationDNS(t *testing.T) {
	t.Parallel()
	const none = "invalid AddrPort"
	names := &dns.ConsulConfig{}
	for cfg, want := range map[*dns.Config]string{
		nil:                                      none,
		{}:                                       none,
		{Consul: names}:                          "203.0.113.53:53",
		{Consul: names, ContainerAddress: "off"}: none,
		{Consul: names, ContainerAddress: "127.0.0.2:53"}:                        none,
		{Consul: names, ContainerAddress: "127.0.0.1:5353"}:                      "203.0.113.53:5353",
		{Consul: names, Addresses: []string{"127.0.0.1:53", "10.0.0.5:8600"}}:    "203.0.113.53:53",
		{Consul: names, Addresses: []string{"127.0.0.1:7453", "172.26.64.1:53"}}: "172.26.64.1:53",
	} {
		if got := (Config{DNS: cfg}).allocationDNS().String(); got != want {
			t.Errorf("%+v: got %s, want %s", cfg, got, want)
		}
	}
}
