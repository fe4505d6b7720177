package dial

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/netguard"
)

const (
	// freshTime is how long a DNS result is used without a new lookup. Go's resolver doesn't expose the TTL. Services that fail over by
	// DNS use a TTL of 5 s or more (Amazon RDS: 5 s).
	freshTime = 5 * time.Second
	// staleTime is how long an answer is used while the next lookup runs. After that, callers wait for the lookup.
	staleTime = time.Minute
	// retryTime is the wait after a lookup that failed.
	retryTime = time.Second
	// lookupTimeout bounds a lookup.
	lookupTimeout = 2 * time.Second
	// maxAddresses is how many addresses of a host are used.
	maxAddresses = 16
	// maxHosts bounds the hosts that are remembered.
	maxHosts = 1024
)

// errAddress is wrapped if a name resolves only to addresses that can't be external destinations.
var errAddress = errors.New("no usable address")

// host is the cached lookup state of a hostname. Dialer.mu guards it.
type host struct {
	addresses []netip.Addr    // of the last answer, sorted
	answered  time.Time       // when that came
	tried     time.Time       // when the last lookup ended
	err       error           // of the last lookup
	running   chan struct{}   // closed when the current lookup ends; nil if none is running
	first     int             // the address that the last caller got first
	former    []formerAddress // oldest first
}

// Addresses returns a host's addresses, rotating their order on each call. It waits for a lookup only if there is no recent result.
// If the lookup fails, it returns the previous result.
func (d *Dialer) Addresses(ctx context.Context, name string) ([]netip.Addr, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	h := d.refresh(name, freshTime, retryTime) //nolint:contextcheck // the next caller needs the answer, too
	if len(h.addresses) == 0 || time.Since(h.answered) >= staleTime {
		d.await(ctx, h)
	}
	switch {
	case len(h.addresses) > 0:
		h.first = (h.first + 1) % len(h.addresses)
		return slices.Concat(h.addresses[h.first:], h.addresses[:h.first]), nil
	case h.err != nil:
		return nil, h.err
	default:
		return nil, fmt.Errorf("look up %s: %w", name, ctx.Err())
	}
}

// refresh returns the state of a name. It starts a lookup if the last result is maxAge old, and the last lookup ended at least pause ago.
// d.mu must be held.
func (d *Dialer) refresh(name string, maxAge, pause time.Duration) *host {
	h := d.hosts[name]
	if h == nil {
		if d.hosts == nil || len(d.hosts) >= maxHosts {
			d.hosts = map[string]*host{}
		}
		h = &host{}
		d.hosts[name] = h
	}
	if now := time.Now(); h.running == nil && now.Sub(h.answered) >= maxAge && now.Sub(h.tried) >= pause {
		h.running = make(chan struct{})
		d.tasks.Go(func() { d.lookup(name, h) })
	}
	return h
}

// await waits for a host's lookup, if one is running. d.mu must be held, and is released meanwhile.
func (d *Dialer) await(ctx context.Context, h *host) {
	if running := h.running; running != nil {
		d.mu.Unlock()
		defer d.mu.Lock()
		select {
		case <-running:
		case <-ctx.Done():
		}
	}
}

func (d *Dialer) lookup(name string, h *host) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	lookup := d.Lookup
	if lookup == nil {
		lookup = func(ctx context.Context, name string) ([]netip.Addr, error) {
			return net.DefaultResolver.LookupNetIP(ctx, "ip", name)
		}
	}
	found, err := lookup(ctx, name)
	if err == nil {
		found, err = d.usable(name, found)
	}
	if err != nil {
		err = fmt.Errorf("look up %s: %w", name, err)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	close(h.running)
	h.running = nil
	failed := h.err != nil
	h.tried, h.err = time.Now(), err
	if err != nil {
		if !failed {
			d.Log.Warn("cannot resolve an external destination; keeping its last known addresses",
				slog.String("host", name), slog.Any("known", h.addresses), slog.Any("error", err))
		}
		return
	}
	if !slices.Equal(found, h.addresses) {
		d.Log.Info("resolved an external destination", slog.String("host", name), slog.Any("addresses", found))
	} else if failed {
		d.Log.Info("external destination is resolving again", slog.String("host", name))
	}
	h.remember(found)
	h.addresses, h.answered = found, h.tried
}

// usable returns the addresses that are safe to dial, sorted and deduplicated. Only a forged DNS response would map another host's name
// to a loopback address, and cloud metadata services hand out credentials.
func (d *Dialer) usable(name string, found []netip.Addr) ([]netip.Addr, error) {
	name = strings.ToLower(name)
	local := name == "localhost" || strings.HasSuffix(name, ".localhost")
	var good []netip.Addr
	for _, a := range found {
		a = a.Unmap()
		if !d.Unchecked && (a.IsUnspecified() || netguard.Restricted(a) || a.IsLoopback() && !local) {
			continue
		}
		good = append(good, a)
	}
	slices.SortFunc(good, netip.Addr.Compare)
	good = slices.Compact(good)
	if len(good) == 0 {
		return nil, fmt.Errorf("%w among %v: loopback, link-local, multicast and cloud metadata addresses are not allowed", errAddress, found)
	}
	return good[:min(len(good), maxAddresses)], nil
}
