package vip_test

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
	"github.com/meshd/meshd/server/vip"
)

// small has 191 addresses, and 63 in reserve: names collide all the time.
const small = "198.18.0.0/24"

type cluster struct {
	*testing.T
	engine *store.Memory
	state  *state.State
	stop   context.CancelFunc
}

func newCluster(t *testing.T, ipv4 string) *cluster {
	t.Helper()
	c := &cluster{T: t, engine: store.NewMemory(), stop: func() {}}
	c.state = state.New(c.engine, slog.New(slog.DiscardHandler))
	go c.state.Run(t.Context()) //nolint:errcheck // it ends with the test
	c.update(func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: 1, Created: time.Now()})
	})
	c.restart(ipv4)
	return c
}

func (c *cluster) restart(ipv4 string) {
	c.stop()
	ctx, stop := context.WithCancel(c.Context())
	c.stop = stop
	log := slog.New(slog.DiscardHandler)
	go vip.Announce(ctx, c.state, vip.Config{IPv4: ipv4}, "example.com", nil, log) //nolint:errcheck // always nil
	go vip.Lead(ctx, c.state, log)                                                 //nolint:errcheck // always nil
	<-time.After(time.Second)
}

func (c *cluster) update(fn func(*state.Tx) error) {
	if _, err := c.state.Update(c.Context(), fn); err != nil {
		c.Fatal(err)
	}
}

// scale makes a namespace have n services, and returns their addresses.
func (c *cluster) scale(namespace string, n int) map[netip.Addr]string {
	for i := range 200 {
		c.update(func(tx *state.Tx) error {
			s := catalog.Service{Namespace: namespace, Name: fmt.Sprint(i), Ports: []catalog.ServicePort{{Name: "http"}}}
			if i >= n {
				state.Services.Delete(tx, s.Ref())
				return nil
			}
			return state.Services.Put(tx, s.Ref(), s)
		})
	}
	<-time.After(time.Second)
	all := map[netip.Addr]string{}
	for address, rec := range state.VirtualAddresses.All(c.state.Snapshot()) {
		if rec.Value.Released.IsZero() && rec.Value.Service.Namespace == namespace {
			all[address] = rec.Value.Service.Name
		}
	}
	return all
}

func (c *cluster) restore(saved store.Snapshot) {
	if _, err := store.Replace(c.Context(), c.engine, store.Position{}, func(yield func(store.Pair, error) bool) {
		for _, p := range saved.Pairs {
			if !yield(p, nil) {
				return
			}
		}
	}); err != nil {
		c.Fatal(err)
	}
	<-time.After(time.Second)
}

func TestHold(t *testing.T) {
	t.Parallel()
	for how, lose := range map[string]func(*cluster, store.Snapshot) *cluster{
		"deleted":  func(c *cluster, _ store.Snapshot) *cluster { c.scale("lost", 0); return c },
		"restored": func(c *cluster, s store.Snapshot) *cluster { c.restore(s); return c },
		"restored on new servers": func(c *cluster, s store.Snapshot) *cluster {
			c.stop()
			c = newCluster(c.T, small)
			c.restore(s)
			return c
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, small)
			old := c.scale("old", 20)
			saved, _ := c.engine.List(t.Context(), "")
			lost := c.scale("lost", 120)
			<-time.After(100 * time.Hour)
			c = lose(c, saved)
			c.restart(small)
			reused := func() (n, of int) {
				for address := range c.scale("new", 150) {
					if of++; lost[address] != "" {
						n++
					}
				}
				return n, of
			}
			<-time.After(vip.Hold - time.Minute)
			early, served := reused()
			<-time.After(time.Hour)
			late, all := reused()
			t.Logf("%s: of %d addresses, %d went to other services within 72 h, and %d after that", how, len(lost), early, late)
			if early != 0 || served < 50 || late == 0 || all != 150 || !maps.Equal(old, c.scale("old", 20)) {
				t.Errorf("%d new services had an address, and then %d; the old ones must keep theirs", served, all)
			}
		})
	}
}

func TestUsageWarnsBeforeTheRangeIsFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, small)

		c.scale("shop", 150)
		if usage := vip.Usage(c.state.Snapshot()); len(usage) > 0 {
			t.Errorf("got %+v below 80%%", usage)
		}

		c.scale("shop", 200)
		if usage := vip.Usage(c.state.Snapshot()); len(usage) != 1 || usage[0].Used != 191 || usage[0].Limit != 191 {
			t.Errorf("got %+v for a full range", usage)
		}
	})
}

func TestChurnLeavesAddressesForOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, small)
		c.scale("quiet", 1)
		c.scale("busy", 100)
		c.scale("busy", 0)
		for i := range 200 {
			s := catalog.Service{Namespace: "busy", Name: fmt.Sprint("next-", i), Ports: []catalog.ServicePort{{Name: "http"}}}
			c.update(func(tx *state.Tx) error { return state.Services.Put(tx, s.Ref(), s) })
		}
		<-time.After(time.Second)
		if got := c.scale("quiet", 20); len(got) != 20 {
			t.Errorf("%d of 20 services have an address", len(got))
		}
	})
}

func TestStable(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, "")
		if got := c.scale("a", 100); len(got) > 0 || state.WantedRanges.Len(c.state.Snapshot()) > 0 {
			t.Errorf("written although nobody asked: %v", got)
		}
		c.restart(small)
		first := c.scale("a", 100)
		for what, change := range map[string]func(){
			"deleted and made again": func() { c.scale("a", 0); c.scale("b", 50) },
			"a larger range":         func() { c.restart("198.18.0.0/15") },
			"no range":               func() { c.restart("") },
			"a typo, taken back":     func() { c.restart("198.81.0.0/24"); c.restart(small) },
		} {
			if change(); len(first) != 100 || !maps.Equal(first, c.scale("a", 100)) {
				t.Errorf("%s: the addresses have changed", what)
			}
		}
	})
}

func TestConfig(t *testing.T) {
	t.Parallel()
	for _, c := range []vip.Config{
		{IPv4: "10.0.0.1/8"}, {IPv4: "10.0.0.0/30"}, {IPv4: "127.8.0.0/16"}, {IPv4: "fd00::/8"}, {IPv4: "240.0.0.0"}, {IPv6: "fd00::/112"}, {IPv6: "::ffff:0:0/96"},
	} {
		if c.Validate() == nil {
			t.Errorf("%+v is accepted", c)
		}
	}
}

func TestRangesSpareTheServer(t *testing.T) {
	t.Parallel()
	c := vip.Config{IPv4: "10.0.0.0/24", IPv6: "fd00::/64"}
	for host, spared := range map[string]bool{"10.0.0.5": false, "fd00::5": false, "10.0.1.5": true, "fd00::1:0:5": true, "srv.example.com": true} {
		if err := c.Spares(host); (err == nil) != spared {
			t.Errorf("%s: %v", host, err)
		}
	}
}
