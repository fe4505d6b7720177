package ingress

import (
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/intentions"
)

const (
	// Retention is how long a gateway remembers a replaced version of a site, and an outage without new rejections.
	Retention = 24 * time.Hour
	// maxVersions limits the versions of one site on one port, and maxRetired the replaced versions of a gateway.
	maxVersions = 5
	maxRetired  = 1024
)

// A version is a site on one listener, for as long as none of its settings change.
type version struct {
	site     *Site
	listener *Listener // has only the settings, so that it doesn't retain the other sites
	issuers  []intentions.Issuer

	served    atomic.Uint64
	failed    atomic.Uint64             // by the service, since the last review
	successes atomic.Pointer[successes] // nil until the first one

	// history.mu guards these fields.
	reviewed   uint64 // the value of served at the last review
	lastServed time.Time
	retired    time.Time
	replacedIn uint64 // the revision of the plan
}

// history holds what a gateway's sites have served, and the outages that followed. It survives spec changes.
type history struct {
	versions atomic.Pointer[[]*version] // newest first

	mu      sync.Mutex
	active  *Gateway
	outages []*Outage
	traffic map[string]*siteTraffic // by site
}

func (h *history) all() []*version {
	if versions := h.versions.Load(); versions != nil {
		return *versions
	}

	return nil
}

// bindVersions gives each of the listener's sites a version, which is the previous one if nothing has changed.
func (l *Listener) bindVersions(before *Gateway, issuers map[string]intentions.Issuer) {
	g := l.gateway
	settings := &Listener{
		Listener: l.Listener, Balancers: l.Balancers, trusted: l.trusted,
		gateway: &Gateway{limits: g.limits, exempt: g.exempt},
	}

	previous := before.listenerOn(l.Port)
	same := previous != nil && reflect.DeepEqual(previous.Listener, l.Listener) && reflect.DeepEqual(before.limits, g.limits)

	l.versions = make([]*version, len(g.Sites))
	for _, s := range g.Sites {
		if !s.On(&l.Listener) {
			continue
		}

		v := &version{site: s, listener: settings}
		for _, a := range s.Access {
			if a.JWT != nil {
				v.issuers = append(v.issuers, issuers[a.JWT.Provider])
			}
		}

		old := previous.versionOf(s.Name)
		if same && old != nil && reflect.DeepEqual(old.site.Site, s.Site) && reflect.DeepEqual(old.issuers, v.issuers) {
			v = old
		}
		l.versions[s.ID] = v
	}
}

func (g *Gateway) listenerOn(port uint16) *Listener {
	for _, l := range g.Listeners {
		if l.Port == port {
			return l
		}
	}

	return nil
}

// versionOf returns the version of a site, or nil if the listener doesn't serve it. l may be nil.
func (l *Listener) versionOf(site string) *version {
	if l == nil || l.gateway.byName[site] == nil {
		return nil
	}

	return l.versions[l.gateway.byName[site].ID]
}

// Review makes g the active spec, and ends the outages that are over. It returns the confirmed ones, and whether others
// are waiting to be confirmed. Call it for each new plan, with its revision, and about once a second.
func (g *Gateway) Review(revision uint64, certificates Certificates, now time.Time) (confirmed []Outage, pending bool) {
	h := &g.history
	h.mu.Lock()
	defer h.mu.Unlock()

	expired := false
	for _, v := range h.all() {
		served := v.served.Load()
		if calls := served - v.reviewed + v.failed.Swap(0); calls > 0 {
			h.trafficOf(v.site.Name).add(calls)
		}
		if served != v.reviewed {
			v.reviewed, v.lastServed = served, now
		}
		expired = expired || v.expired(now)
	}

	if h.active != g || expired {
		h.updateVersions(g, revision, now)
		h.findClosedPorts(g, revision, now)
		h.active = g
	}

	h.outages = slices.DeleteFunc(h.outages, func(o *Outage) bool { return !o.review(g, certificates, now) })
	for _, o := range h.outages {
		if o.Confirmed {
			confirmed = append(confirmed, *o)
		}
		pending = pending || !o.Confirmed && !o.Partial
	}

	return confirmed, pending
}

func (v *version) expired(now time.Time) bool {
	return !v.retired.IsZero() && now.Sub(v.retired) > Retention
}

// updateVersions lists g's versions, followed by the replaced ones that have served a call.
func (h *history) updateVersions(g *Gateway, revision uint64, now time.Time) {
	var versions []*version
	for _, l := range g.Listeners {
		versions = append(versions, l.versions...)
	}
	versions = slices.DeleteFunc(versions, func(v *version) bool { return v == nil })

	type sitePort struct {
		site string
		port uint16
	}
	kept, limit := map[sitePort]int{}, len(versions)+maxRetired

	for _, v := range h.all() {
		key := sitePort{v.site.Name, v.listener.Port}
		if g.listenerOn(key.port).versionOf(key.site) == v {
			continue
		}

		if v.retired.IsZero() {
			v.retired, v.replacedIn = now, revision
		}

		// The last replaced version stays even if it served nothing, because it dates the change.
		useful := v.reviewed > 0 || kept[key] == 0
		if useful && !v.expired(now) && kept[key] < maxVersions-1 && len(versions) < limit {
			kept[key]++
			versions = append(versions, v)
		}
	}

	h.versions.Store(&versions)
}
