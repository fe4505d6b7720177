package dial_test

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/proxy/dial"
)

// dns returns a Dialer whose lookups have the answer that is set, and a function that asks it.
func dns(t *testing.T) (set func(addresses ...string), asked *int, addresses func(host string) ([]string, error)) {
	t.Helper()
	var answer []netip.Addr
	asked = new(int)
	d := &dial.Dialer{Log: slog.New(slog.DiscardHandler), Timeout: time.Second, Lookup: func(context.Context, string) ([]netip.Addr, error) {
		*asked++
		if answer == nil {
			return nil, errors.New("no such host")
		}
		return answer, nil
	}}
	t.Cleanup(d.Wait)
	set = func(addresses ...string) {
		answer = nil
		for _, a := range addresses {
			answer = append(answer, netip.MustParseAddr(a))
		}
	}
	addresses = func(host string) (out []string, err error) {
		found, err := d.Addresses(t.Context(), host)
		for _, a := range found {
			out = append(out, a.String())
		}
		return out, err
	}
	return set, asked, addresses
}

// TestOneAnswerServesMany connections, which take the addresses in turn.
func TestOneAnswerServesMany(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		set, asked, addresses := dns(t)
		set("192.0.2.2", "192.0.2.1", "192.0.2.2")
		first := map[string]int{}
		for range 4 {
			got, err := addresses("db.example.com")
			if err != nil || len(got) != 2 {
				t.Fatalf("%v, %v", got, err)
			}
			first[got[0]]++
		}
		if first["192.0.2.1"] != 2 || first["192.0.2.2"] != 2 || *asked != 1 {
			t.Errorf("the first addresses were %v, after %d lookups", first, *asked)
		}
	})
}

// TestAddressesFollowTheName: a new answer replaces the old one without a wait, and a lookup that fails takes nothing away.
func TestAddressesFollowTheName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		set, _, addresses := dns(t)
		want := func(want string) {
			t.Helper()
			if got, err := addresses("db.example.com"); err != nil || !slices.Equal(got, []string{want}) {
				t.Errorf("%v, %v; want %s", got, err, want)
			}
			synctest.Wait() // the lookup that this began
		}
		set("192.0.2.1")
		want("192.0.2.1")
		set("192.0.2.2")
		want("192.0.2.1")
		time.Sleep(5 * time.Second)
		want("192.0.2.1")
		want("192.0.2.2")
		set()
		time.Sleep(time.Hour)
		want("192.0.2.2")
	})
}

// TestForgedAddresses: a name outside the mesh never leads to this host or to its links.
func TestForgedAddresses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		set, _, addresses := dns(t)
		set("127.0.0.1", "::1", "0.0.0.0", "169.254.0.7", "fe80::7", "ff02::7", "::ffff:127.0.0.1")
		if got, err := addresses("forged.example.com"); err == nil {
			t.Errorf("it leads to %v", got)
		}
		if got, err := addresses("db.localhost"); err != nil || !slices.Equal(got, []string{"::1", "127.0.0.1"}) && !slices.Equal(got, []string{"127.0.0.1", "::1"}) {
			t.Errorf("localhost leads to %v, %v", got, err)
		}
	})
}

func TestLookupOutlastsADeadNameserver(t *testing.T) {
	t.Parallel()

	synctest.Test(t, func(t *testing.T) {
		d := &dial.Dialer{Log: slog.New(slog.DiscardHandler), Lookup: func(ctx context.Context, _ string) ([]netip.Addr, error) {
			select {
			case <-time.After(5 * time.Second):
				return []netip.Addr{netip.MustParseAddr("192.0.2.1")}, nil
			case <-ctx.Done():
				return nil, ctx.Err()
			}
		}}
		defer d.Wait()

		if _, err := d.Addresses(t.Context(), "db.example.com"); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("the first call got %v, want a timeout", err)
		}

		time.Sleep(4 * time.Second)
		if _, err := d.Addresses(t.Context(), "db.example.com"); err != nil {
			t.Errorf("after the second nameserver responded: %v", err)
		}
	})
}
