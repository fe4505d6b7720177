package dial

import (
	"context"
	"net/netip"
	"runtime"
)

type sourcesKey struct{}

// NotFromLocalhost makes dials with the returned context reach a loopback address from the source that RemoteSource chooses. sources are
// this host's addresses, in order of preference. A Network uses its own addresses instead. Other destinations aren't affected.
func NotFromLocalhost(ctx context.Context, sources []netip.Addr) context.Context {
	return context.WithValue(ctx, sourcesKey{}, sources)
}

// avoidsLocalhost returns the argument of NotFromLocalhost, and reports whether it applies to a destination.
func avoidsLocalhost(ctx context.Context, to netip.Addr) ([]netip.Addr, bool) {
	sources, ok := ctx.Value(sourcesKey{}).([]netip.Addr)

	return sources, ok && IsLocalhost(to)
}

// IsLocalhost reports whether an ordinary connection to an address comes from a loopback address.
func IsLocalhost(to netip.Addr) bool { return to.IsLoopback() || to.Unmap().IsUnspecified() }

// RemoteSource returns the source address at which a server on a loopback address doesn't take a connection for a local client's.
// That is the first of sources that can reach it and isn't a loopback address. If there is none, the result is 127.0.0.8, which at least
// doesn't match rules for 127.0.0.1, or zero where no second loopback address exists.
func RemoteSource(to netip.Addr, sources []netip.Addr) netip.Addr {
	is4 := to.Unmap().Is4()

	// Windows connects to a loopback address only from another one.
	if runtime.GOOS != "windows" {
		for _, source := range sources {
			// An IPv6 link-local address is tied to its interface, so it can't reach ::1.
			if source.Is4() == is4 && (source.IsGlobalUnicast() || is4 && source.IsLinkLocalUnicast()) {
				return source
			}
		}
	}

	if !is4 || runtime.GOOS == "darwin" {
		return netip.Addr{}
	}

	return netip.AddrFrom4([4]byte{127, 0, 0, 8})
}
