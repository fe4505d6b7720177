package dial_test

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/dial"
)

func TestNamesOfFollowsDNS(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var zone sync.Map
		d := &dial.Dialer{Log: slog.New(slog.DiscardHandler), Lookup: func(ctx context.Context, name string) ([]netip.Addr, error) {
			if last, ok := zone.Load(name); ok {
				return []netip.Addr{netip.MustParseAddr(fmt.Sprint("192.0.2.", last))}, nil
			}
			<-ctx.Done()
			return nil, ctx.Err()
		}}
		defer d.Wait()
		for _, step := range []struct {
			what          string
			after         time.Duration
			a, b, address byte
			want          string
			instant       bool
		}{
			{"first use", 0, 1, 2, 2, "[1]", false},
			{"a result newer than the cache", 0, 3, 2, 3, "[0]", false},
			{"a result that the application has cached", time.Minute, 3, 2, 1, "[0]", false},
			{"an address that moved to another name", time.Minute, 2, 3, 3, "[1]", true},
			{"a shared address", time.Minute, 2, 2, 2, "[0 1]", true},
			{"an unknown address", 0, 2, 2, 9, "[]", false},
			{"an address from long ago", 5 * time.Minute, 2, 2, 1, "[]", false},
		} {
			<-time.After(step.after)
			zone.Store("a", step.a)
			zone.Store("b", step.b)
			start := time.Now()
			got := fmt.Sprint(d.NamesOf(t.Context(), netip.AddrFrom4([4]byte{192, 0, 2, step.address}), []string{"a", "b", "broken"}))
			if took := time.Since(start); got != step.want || step.instant && took > 0 {
				t.Errorf("%s: got %s after %v, want %s", step.what, got, took, step.want)
			}
		}
	})
}
