package check_test

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/meshd/meshd/agent/check"
)

func TestLoopbackPorts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		k := &kernel{listen: []string{"127.0.0.1:80", "[::1]:80", "127.0.0.1:81", "0.0.0.0:82"}}
		g := watch(t, check.Config{Sockets: k.sockets, Dial: k.dial}, at("127.0.0.1:80", "127.0.0.1:81", "127.0.0.1:82", "127.0.0.1:83"))
		if got := g.Loopback(web); !slices.Equal(got, []uint16{80, 81}) {
			t.Errorf("got %v, want ports 80 and 81", got)
		}
		for _, listen := range [][]string{
			{"127.0.0.1:80", "127.0.0.1:81", "10.0.0.1:81"},
			nil, // a restart of the application must not change its registration twice
		} {
			changed := g.Changed()
			k.set(func(k *kernel) { k.listen = listen })
			if <-changed; !slices.Equal(g.Loopback(web), []uint16{80}) {
				t.Errorf("%v: got %v, want port 80", listen, g.Loopback(web))
			}
		}
	})
}
