package ingress

import (
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/certstore"
)

// Certificates reports which hosts a gateway has a valid certificate for; see certstore.Store.
type Certificates interface {
	Covers(gateway catalog.Name, host string, now time.Time) bool
	HasDefault(gateway catalog.Name) bool
	Offer(gateway catalog.Name, host string, now time.Time) certstore.Offer
	ListedName(gateway catalog.Name, host string) string
}

// A fingerprint is an FNV-1a hash of some of a call's properties.
type fingerprint uint64

const (
	emptyFingerprint = fingerprint(14695981039346656037)
	fnvPrime         = 1099511628211
	// These mark a host that had a valid certificate, or only the default one. No byte of a hostname has these values.
	certified, byDefault = 256, 257
)

func (f fingerprint) with(n uint64) fingerprint { return (f ^ fingerprint(n)) * fnvPrime }

func (f fingerprint) from(client clientKey) fingerprint { return f.with(uint64(client)) }

func hostFingerprint(host string) fingerprint {
	f := emptyFingerprint
	for i := range len(host) {
		f = f.with(uint64(host[i]))
	}

	return f
}

// withPath adds a path up to its first digit after the first segment, so that /orders/1 and /orders/2 are one request.
func (f fingerprint) withPath(path string) fingerprint {
	const maxLength = 64

	segments, parent := 0, f
	for i := range min(len(path), maxLength) {
		c := path[i]
		f = f.with(uint64(c))

		if c == '/' {
			segments++
			parent = f
		} else if segments > 1 && '0' <= c && c <= '9' {
			return parent
		}
	}

	return f
}

// A fingerprintSet is a lock-free, set-associative cache of 4 KiB. It prefers to keep the entries that were added more
// than once, because a site may respond to every random path with a 200.
type fingerprintSet [256][4]atomic.Uint32

// The flags in a slot. The other bits are from the fingerprint.
const occupied, repeated = 1 << 31, 1 << 30

func (s *fingerprintSet) locate(f fingerprint) (slots *[4]atomic.Uint32, tag uint32) {
	return &s[(f>>40)%fingerprint(len(s))], uint32(f%repeated) | occupied
}

func (s *fingerprintSet) has(f fingerprint) bool {
	slots, tag := s.locate(f)
	for i := range slots {
		if slots[i].Load()&^repeated == tag {
			return true
		}
	}

	return false
}

// add reports whether f is new.
func (s *fingerprintSet) add(f fingerprint) bool {
	slots, tag := s.locate(f)
	for i := range slots {
		switch slots[i].Load() {
		case tag | repeated:
			return false
		case tag:
			slots[i].Store(tag | repeated)
			return false
		case 0:
			slots[i].Store(tag)
			return true
		}
	}

	victim := rand.IntN(len(slots)) //nolint:gosec // only picks an entry to evict
	for range slots {
		if slots[victim].Load()&repeated != 0 {
			victim = (victim + 1) % len(slots)
		}
	}
	slots[victim].Store(tag)

	return true
}

// successes remembers the calls that a version of a site has served. Each kind of fingerprint has its own set, so that
// many clients can't evict the few hosts.
type successes struct {
	hosts, requests, clients, visits fingerprintSet

	clientCount atomic.Uint64 // evicted clients count again
}

// Succeeded records that an admitted request got a response below 400.
func (r *Request) Succeeded(l *Listener, certificates Certificates) {
	l.succeeded(r.Site, r.Host, r.asked.Path, r.key, certificates)
}

// SessionOpened records that an admitted TCP session has reached its service.
func (l *Listener) SessionOpened(site *Site, p *Peer, serverName string, certificates Certificates) {
	l.succeeded(site, serverName, "", p.key, certificates)
}

// ServiceFailed records an admitted call that the site's service has failed. It shows that clients still arrive.
func (l *Listener) ServiceFailed(site *Site) { l.versions[site.ID].failed.Add(1) }

func (l *Listener) succeeded(site *Site, host, path string, client clientKey, certificates Certificates) {
	v := l.versions[site.ID]
	if v.successes.Load() == nil {
		v.successes.CompareAndSwap(nil, new(successes))
	}
	v.served.Add(1)

	seen := v.successes.Load()
	ofHost := hostFingerprint(host)
	request := ofHost.withPath(path)

	seen.requests.add(request)
	if !seen.visits.add(request.from(client)) {
		return
	}

	if seen.clients.add(emptyFingerprint.from(client)) {
		seen.clientCount.Add(1)
	}
	seen.hosts.add(ofHost)

	switch {
	case !l.Protocol.EndsTLS():
	case seen.hosts.has(ofHost.with(certified)), certificates.Covers(l.gateway.name, host, time.Now()):
		seen.hosts.add(ofHost.with(certified))
	case certificates.HasDefault(l.gateway.name):
		seen.hosts.add(ofHost.with(byDefault))
	}
}
