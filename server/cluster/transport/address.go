package transport

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/discover"
)

var (
	errID      = errors.New("invalid server ID")
	errAddress = errors.New("invalid server address")
)

// maxID is the maximum length of an ID: a DNS label, a dot and an instance.
const maxID = 63 + 1 + 16

// checkID accepts NAME and NAME.INSTANCE, where NAME is an RFC 1123 label.
func checkID(id string) error {
	name, instance, dotted := strings.Cut(id, ".")
	label := func(s string) bool {
		return s != "" && len(s) <= 63 && s[0] != '-' && s[len(s)-1] != '-' &&
			!strings.ContainsFunc(s, func(r rune) bool { return (r < 'a' || r > 'z') && (r < '0' || r > '9') && r != '-' })
	}
	if len(id) > maxID || !label(name) || dotted && !label(instance) {
		return fmt.Errorf("%w: %q", errID, truncate(id))
	}
	return nil
}

// checkAddress accepts a host:port that can be dialed.
func checkAddress(address string) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil || !isHost(host) {
		return fmt.Errorf("%w: %q is not in host:port form", errAddress, truncate(address))
	}
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n == 0 {
		return fmt.Errorf("%w: %q must have a port between 1 and 65535", errAddress, truncate(address))
	}
	return nil
}

func isHost(host string) bool {
	if ip, err := netip.ParseAddr(host); err == nil {
		return !ip.IsUnspecified() && !ip.IsMulticast()
	}
	// Accept host names as in RFC 1123, section 2.1, plus underscores, which some networks use.
	return host != "" && len(host) <= 253 && host[0] != '.' &&
		!strings.ContainsFunc(host, func(r rune) bool {
			return (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') && r != '-' && r != '.' && r != '_'
		})
}

// truncate shortens text from another server for use in logs and errors.
func truncate(s string) string {
	const limit = 100
	return abbrev.Text(s, limit)
}

// CheckJoin validates a retry_join entry.
func CheckJoin(entry string) error {
	if err := discover.Check(entry); err != nil || discover.IsDynamic(entry) {
		return err
	}
	if strings.HasPrefix(entry, "_") {
		return fmt.Errorf("%w: %q is not a DNS SRV name", errAddress, truncate(entry))
	}
	_, _, err := splitJoin(entry)
	return err
}

// splitJoin splits a host, IP address, host:port or [IPv6]:port.
func splitJoin(entry string) (host, port string, err error) {
	port = strconv.Itoa(DefaultPort)
	host = strings.TrimSuffix(strings.TrimPrefix(entry, "["), "]")
	if _, ipErr := netip.ParseAddr(host); ipErr != nil {
		host = entry
		if h, p, splitErr := net.SplitHostPort(entry); splitErr == nil {
			host, port = h, p
		}
	}
	if err := checkAddress(net.JoinHostPort(host, port)); err != nil {
		return "", "", fmt.Errorf("%q is not a hostname, IP address, host:port, DNS SRV name or exec=COMMAND: %w", truncate(entry), err)
	}
	return host, port, nil
}

const (
	lookupTimeout = 2 * time.Second
	// lookupInterval is how long resolved addresses are cached, since retries are more frequent.
	lookupInterval = 5 * time.Second
	// maxTargets bounds the addresses to try.
	maxTargets = 64
)

// joinResolver resolves retry_join entries to addresses. It is not safe for concurrent use.
type joinResolver struct {
	static   []string
	dynamic  *discover.Finder
	self     string // this server's address, whose port is assumed for the addresses that a program prints
	resolver *net.Resolver

	at      time.Time
	targets []string // of the static entries
	problem []string
}

// find returns host:port of each server, and the entries that could not be resolved.
func (r *joinResolver) find(ctx context.Context, now time.Time) (targets, problems []string) {
	if r.at.IsZero() || now.Sub(r.at) >= lookupInterval {
		r.at, r.targets, r.problem = now, nil, nil
		for _, entry := range r.static {
			found, err := r.resolve(ctx, entry)
			if err != nil {
				r.problem = append(r.problem, entry+": "+discover.Reason(err))
			}
			r.targets = append(r.targets, found...)
		}
	}
	problems = slices.Concat(r.problem, r.dynamic.Refresh(ctx, []string{r.self}, DefaultPort))
	for _, target := range slices.Concat(r.targets, r.dynamic.Addresses()) {
		if !slices.Contains(targets, target) && len(targets) < maxTargets {
			targets = append(targets, target)
		}
	}
	return targets, problems
}

func (r *joinResolver) resolve(ctx context.Context, entry string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	host, port, err := splitJoin(entry)
	if err != nil {
		return nil, err
	}
	return discover.Host(ctx, r.resolver, host, port)
}
