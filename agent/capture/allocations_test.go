package capture_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/capture"
	"github.com/meshd/meshd/agent/netns"
	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
)

func TestTransparentAllocations(t *testing.T) {
	t.Parallel()
	gone := func(inode uint64) netns.Namespace { return netns.Namespace{Path: t.TempDir() + "/net", Inode: inode} }
	web := source.Service{Definition: catalog.Definition{Name: "web"}, Network: gone(1), Transparent: &source.Transparent{
		Port: 15001, ExcludedPorts: []uint16{81}, ExcludedUsers: []uint32{77}, ExcludedAddresses: []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0")},
	}}
	in := capture.Inputs{Services: &source.Snapshot{Services: []source.Service{
		web, {Definition: catalog.Definition{Name: "logs"}, Network: web.Network}, {Definition: catalog.Definition{Name: "plain"}, Network: gone(2)},
	}}}
	a := capture.NewAllocations(func() capture.Inputs { return in })
	if a.Load(t.Context()); !a.Active() || len(a.Rules()) > 0 {
		t.Fatalf("without the ranges: active %v, rules %v", a.Active(), a.Rules())
	}

	in.Ranges = catalog.VirtualRanges{}.WithDefaults("mesh")
	a.Update(t.Context())
	if len(a.Rules()) != 1 {
		t.Fatalf("want rules only for web's network: %v", a.Rules())
	}
	want := "meta skuid { 77 } accept\n\t\ttcp dport { 81 } accept\n\t\tip daddr { 0.0.0.0/0 } accept\n" +
		"\t\ttcp flags & (syn | ack) == syn jump pushback\n\t\tmeta l4proto tcp redirect to :15001 comment \"web\"\n\t}"
	if script := a.Rules()[0].Script(0); !strings.Contains(script, want) {
		t.Errorf("want %q in:\n%s", want, script)
	}
	if a.Admission(web) == (source.Admission{}) || a.Captures(web.Network, in.Ranges.IPv4.Addr().Next()) {
		t.Error("web counts as captured, although its rules could not be loaded")
	}

	host, err := capture.Preview(t.Context(), in, nil)
	if err != nil || len(host.Callers) != 1 || host.Callers[0].Service.Name != "plain" || !strings.Contains(fmt.Sprint(host.Problems), "logs is not captured") {
		t.Errorf("the host's capture must leave web's network alone: %+v, error %v", host.Status, err)
	}

	changed := a.Changed()
	if in.Services = (&source.Snapshot{}); a.Update(t.Context()) || len(a.Rules()) > 0 {
		t.Errorf("rules remain for a stopped allocation: %v", a.Rules())
	}
	select {
	case <-changed:
	default:
		t.Error("the change was not announced")
	}
}
