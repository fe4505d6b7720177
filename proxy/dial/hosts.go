package dial

import (
	"cmp"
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
	// lookupWait is how long after the start of a lookup its callers stop waiting.
	lookupWait = 2 * time.Second
	// lookupTimeout bounds the lookup itself. A resolver takes 5 s to skip a nameserver that is down, and can have three.
	lookupTimeout = 12 * time.Second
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
	started   time.Time       // when the current or last lookup started
	cancel    func()          // ends that lookup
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
		return nil, fmt.Errorf("look up %s: %w", name, cmp.Or(ctx.Err(), context.DeadlineExceeded))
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
		ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
		h.running, h.started, h.cancel = make(chan struct{}), now, cancel
		d.tasks.Go(func() {
			defer cancel()
			d.lookup(ctx, name, h)
		})
	}
	return h
}

// await waits for a host's lookup, if one is running. d.mu must be held, and is released meanwhile.
func (d *Dialer) await(ctx context.Context, h *host) {
	if running := h.running; running != nil {
		wait := lookupWait - time.Since(h.started)
		d.mu.Unlock()
		defer d.mu.Lock()
		select {
		case <-running:
		case <-time.After(wait):
		case <-ctx.Done():
		}
	}
}

// cancelLookups ends the lookups that are running.
func (d *Dialer) cancelLookups() {
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, h := range d.hosts {
		if h.running != nil {
			h.cancel()
		}
	}
}

func (d *Dialer) lookup(ctx context.Context, name string, h *host) {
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
			d.Log.WarnContext(ctx, "cannot resolve an external destination; keeping its last known addresses",
				slog.String("host", name), slog.Any("known", h.addresses), slog.Any("error", err))
		}
		return
	}
	if !slices.Equal(found, h.addresses) {
		d.Log.InfoContext(ctx, "resolved an external destination", slog.String("host", name), slog.Any("addresses", found))
	} else if failed {
		d.Log.InfoContext(ctx, "external destination is resolving again", slog.String("host", name))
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
