package appdial

import (
	"net/netip"
	"testing"
	"time"

	"github.com/meshd/meshd/proxy/http2"
)

func TestStagedSource(t *testing.T) {
	t.Parallel()

	const remote, local, client, localhost = "10.0.0.1", "10.0.0.2", "203.0.113.9", "127.0.0.1"

	for name, tt := range map[string]struct {
		remote, local, relayed string
		designated, noRules    bool
		want                   string
	}{
		"remote caller":              {remote: remote, local: local, want: remote},
		"caller on loopback":         {remote: localhost, local: localhost, want: localhost},
		"designated gateway":         {remote: remote, local: local, relayed: client, designated: true, want: client},
		"gateway without an address": {remote: remote, local: local, designated: true, want: remote},
		"undesignated gateway":       {remote: local, local: local, relayed: client, want: local},
		"gateway on loopback":        {remote: localhost, local: localhost, relayed: client, want: "192.0.0.8"},
		"loopback client":            {remote: remote, local: local, relayed: "127.0.0.2", designated: true, want: remote},
		"mapped loopback client":     {remote: remote, local: local, relayed: "::ffff:127.0.0.1", designated: true, want: remote},
		"unspecified client":         {remote: remote, local: local, relayed: "0.0.0.0", designated: true, want: "192.0.0.8"},
		"malformed client":           {remote: remote, local: local, relayed: "localhost", designated: true, want: "192.0.0.8"},
		"client in another family":   {remote: remote, local: local, relayed: "2001:db8::1", designated: true, want: "192.0.0.8"},
		"no rules":                   {remote: remote, local: local, noRules: true, want: local},
		"no rules, another family":   {remote: "fd00::1", local: "fd00::2", noRules: true, want: "127.0.0.8"},
		"no rules, loopback gateway": {remote: localhost, local: localhost, relayed: client, noRules: true, want: "127.0.0.8"},
	} {
		from := Origin{Remote: netip.MustParseAddr(tt.remote), Local: netip.MustParseAddr(tt.local)}
		if tt.relayed != "" {
			from.Relayed = ParseRelayed(tt.relayed)
		}

		port := stagedPort{Address: netip.MustParseAddrPort("127.0.0.1:80"), canSwap: !tt.noRules}

		got := port.Source(from, tt.designated)
		if got.shown.String() != tt.want || got.Swapped && tt.noRules {
			t.Errorf("%s: the application sees %s (swapped: %t), want %s", name, got.shown, got.Swapped, tt.want)
		}
	}
}

func TestStagedPoolsAreSeparateAndBounded(t *testing.T) {
	t.Parallel()

	callers := new(Dialer).newCallerPools(stagedPort{}, http2.PoolConfig{}, "http")
	now := time.Now()

	regular := Source{caller: netip.MustParseAddr("2001:db8::1"), shown: placeholderIPv4}
	kept := callers.Get(regular, now)

	visitor := regular
	for range 2 * maxCallerPools {
		visitor.caller = visitor.caller.Next()

		if callers.Get(visitor, now) == kept {
			t.Fatal("callers with different addresses share a pool")
		}

		if callers.Get(regular, now.Add(time.Second)) != kept {
			t.Fatal("a busy caller lost its pool")
		}
	}

	if got := len(callers.bySource); got != maxCallerPools {
		t.Errorf("got %d pools, want %d", got, maxCallerPools)
	}

	callers.sweep(now.Add(callerPoolIdle))
	if got := len(callers.bySource); got != 1 {
		t.Errorf("got %d pools after all but one expired", got)
	}

	callers.retire()
	callers.Get(visitor, now)
	if got := len(callers.bySource); got != 0 {
		t.Errorf("a retired port keeps %d pools", got)
	}
}
