package ingress

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"time"
)

const (
	// confirmTime is how long a change has to show that its site still works.
	confirmTime = 10 * time.Second
	// minSilence and maxSilence are the bounds of recoveryTime.
	minSilence, maxSilence = 2 * time.Minute, time.Hour
	// portInUse is how recently a port must have served a call for its closing to be an outage.
	portInUse = time.Hour
	// maxOutages limits the outages of a gateway.
	maxOutages = 64
	// portClosed is the cause of an outage whose clients can't connect, so the gateway never sees them.
	portClosed = "port-closed"
)

// recoveryTime returns how long failures must have stopped for a partial outage to end, given the pauses between them.
func recoveryTime(pause time.Duration) time.Duration {
	return min(max(3*pause, minSilence), maxSilence)
}

// An Outage is a period in which a gateway rejects calls that one of its sites used to serve. Its JSON is for Restore.
type Outage struct {
	Site     string `json:"site"`
	Listener string `json:"listener"`
	Port     uint16 `json:"port"`
	Cause    Cause  `json:"cause"`
	// Host and Request, a fingerprint, describe one of the calls.
	Host    string `json:"host"`
	Request uint64 `json:"request"`
	// Revision is the revision of the plan that caused the outage, or 0.
	Revision uint64 `json:"revision"`
	// Settings is a digest of the settings that reject the calls.
	Settings string    `json:"settings"`
	Since    time.Time `json:"since"`
	// Partial is set if the site still serves other calls, or was removed. Either may be intended.
	Partial   bool `json:"partial"`
	Confirmed bool `json:"confirmed"`

	last         time.Time
	longestPause time.Duration
	returning    uint64 // rejections of the very clients that used to succeed
	restored     bool
}

// Restore continues the outages that an earlier process has confirmed.
func (g *Gateway) Restore(outages []Outage, now time.Time) {
	h := &g.history
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, o := range outages {
		if now.Sub(o.Since) < Retention {
			o.last, o.restored = now, true
			h.outages = append(h.outages, &o)
		}
	}
}

// record adds a rejection of a call that v used to serve. It returns v's site, or "" if that isn't enough evidence.
func (h *history) record(t *trial, v *version, cause Cause, returning bool) string {
	l, site := t.listener, v.site.Name
	o := &Outage{Site: site, Listener: l.Name, Port: l.Port, Cause: cause, Since: t.now, last: t.now}
	o.Partial = cause == NoSite && t.keepsUsedHost(v) || t.bansOneClientOf(v) || t.siteWorkedSince(v, cause)

	h.mu.Lock()
	defer h.mu.Unlock()

	i := slices.IndexFunc(h.outages, func(o *Outage) bool { return o.Site == site && o.Port == l.Port && o.Cause == cause })
	switch {
	case i < 0:
	case h.outages[i].Partial && v.retired.After(h.outages[i].Since) && !o.isPartial(l.gateway):
		// The stragglers of an earlier change must not hide that a later one has taken the site down.
		h.outages = slices.Delete(h.outages, i, i+1)
		i = -1
	default:
		o = h.outages[i]
	}

	// Scanners also request a site's home page. If the change may be intended, only the site's own clients count.
	expected := t.expected()
	anyClient := o.Confirmed && l.gateway.byName[site] != nil
	if o.isPartial(l.gateway) && (expected || !returning && !anyClient) {
		return ""
	}

	if i < 0 && len(h.outages) < maxOutages {
		o.Host, o.Request = strings.Clone(t.Host), uint64(t.request)
		o.Settings = settingsDigest(cause, l, o.Host)
		o.Revision = h.changedIn(o, v)
		h.outages = append(h.outages, o)
	}

	if returning && !expected {
		o.returning++
	}
	o.extend(t.now)

	return site
}

// changedIn returns the revision that started an outage. served is the newest version that has served its call.
func (h *history) changedIn(o *Outage, served *version) uint64 {
	// Certificates and JWT providers change without the gateway.
	current := h.active.listenerOn(o.Port).versionOf(o.Site)
	sameAccess := current != nil && reflect.DeepEqual(current.site.Access, served.site.Access)
	if o.Cause == NoCertificate || o.Cause == Token && sameAccess {
		return 0
	}

	// On a quiet site, other changes may have come in between.
	working := served.settings(o.Cause)
	for _, v := range h.all() {
		if v.site.Name == o.Site && v.listener.Port == o.Port && v.replacedIn > 0 && v.settings(o.Cause) == working {
			return v.replacedIn
		}
	}

	return 0
}

// continueRestored is like record for the outages whose versions were lost in a restart, or have expired.
func (h *history) continueRestored(t *trial) (site string) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, o := range h.outages {
		sameCall := o.Port == t.listener.Port && o.Request == uint64(t.request)
		outlasting := !o.Partial && t.now.Sub(o.Since) >= Retention
		resumed := o.restored && t.now.Sub(o.Since) < Retention

		if sameCall && (resumed || outlasting) {
			o.extend(t.now)
			return o.Site
		}
	}

	return ""
}

func (o *Outage) extend(now time.Time) {
	o.longestPause = max(o.longestPause, now.Sub(o.last))
	o.last = now
}

// findClosedPorts starts an outage for each port that g closes, if it was in use by a site that still exists.
func (h *history) findClosedPorts(g *Gateway, revision uint64, now time.Time) {
	if h.active == nil {
		return
	}

	for _, l := range h.active.Listeners {
		if g.listenerOn(l.Port) != nil {
			continue
		}

		for _, v := range h.all() {
			if v.listener.Port == l.Port && now.Sub(v.lastServed) < portInUse && g.byName[v.site.Name] != nil {
				h.outages = append(h.outages, &Outage{
					Site: v.site.Name, Listener: l.Name, Port: l.Port, Cause: portClosed,
					Revision: revision, Since: now, last: now,
				})

				break
			}
		}
	}
}

// review updates the outage, and reports whether it continues.
func (o *Outage) review(g *Gateway, certificates Certificates, now time.Time) bool {
	if !o.Partial && o.isPartial(g) {
		o.Partial, o.Confirmed = true, false // a partial outage needs more evidence
	}

	silence := now.Sub(o.last)

	switch {
	case o.repaired(g, certificates, now):
		return false
	case !o.Partial:
		// Silence is no recovery: the site may be quiet, or its clients may have given up.
		o.Confirmed = o.Confirmed || now.Sub(o.Since) >= confirmTime
		return silence < Retention
	case o.Confirmed:
		return silence < recoveryTime(o.longestPause)
	default:
		persists := o.returning > 1 && o.last.Sub(o.Since) >= confirmTime && silence < confirmTime
		o.Confirmed = persists && !o.trimsExcess(g)
		return silence < maxSilence
	}
}

// isPartial reports whether the site was removed, or has served a call despite the outage.
func (o *Outage) isPartial(g *Gateway) bool {
	if o.Partial || g.byName[o.Site] == nil {
		return true
	}

	return slices.ContainsFunc(o.successors(g), func(v *version) bool {
		if v != nil && o.Cause == NoCertificate { // certificates aren't part of a version
			return v.lastServed.Sub(o.Since) > confirmTime/2
		}

		return v != nil && v.served.Load() > 0
	})
}

// successors returns the versions that should now serve the outage's clients. Some may be nil.
func (o *Outage) successors(g *Gateway) (all []*version) {
	if v := g.listenerOn(o.Port).versionOf(o.Site); v != nil {
		return []*version{v}
	}

	for _, l := range g.Listeners {
		if o.Cause == portClosed && l.Name == o.Listener {
			return l.versions
		}
		all = append(all, l.versionOf(o.Site))
	}

	return all
}

// trimsExcess reports whether a limit rejects only a small share of the site's calls, which is what limits are for.
func (o *Outage) trimsExcess(g *Gateway) bool {
	v := g.listenerOn(o.Port).versionOf(o.Site)

	return o.Cause.IsLimit() && v != nil && 10*o.returning < v.served.Load()
}

// repaired reports whether the cause is gone. If new settings reject the calls too, another outage starts.
func (o *Outage) repaired(g *Gateway, certificates Certificates, now time.Time) bool {
	l := g.listenerOn(o.Port)

	switch {
	case o.Cause == portClosed:
		return l != nil || o.Partial
	case l == nil:
		return true
	case o.Cause == NoSite:
		return l.Site(o.Host) != nil
	case o.Cause == NoCertificate:
		return certificates.Covers(g.name, o.Host, now)
	default:
		return settingsDigest(o.Cause, l, o.Host) != o.Settings
	}
}

// settingsDigest returns the digest of the settings that can cause a rejection for a host.
func settingsDigest(cause Cause, l *Listener, host string) string {
	if s := l.Site(host); s != nil {
		return l.versions[s.ID].settings(cause)
	}

	return (&version{listener: l}).settings(cause)
}

// settings returns a digest of the settings that can cause a rejection.
func (v *version) settings(cause Cause) string {
	var relevant []any

	switch s, limits := v.site, v.listener.gateway.limits; {
	case s == nil, slices.Contains([]Cause{BadProxyHeader, BadHandshake, BadForwarding, Malformed, Connections}, cause):
		relevant = []any{v.listener.Listener, limits}
	case cause == NoSite:
		relevant = []any{s.Hosts}
	case cause == NoRule:
		relevant = []any{s.Name, s.Rules, s.Service}
	case cause == Rate, cause == Concurrent:
		relevant = []any{s.Access, limits}
	case cause == Address:
		relevant = []any{s.Access, v.listener.Listener}
	case cause == Password, cause == Token:
		relevant = []any{s.Access, v.issuers}
	default:
		relevant = []any{s.Site}
	}

	data, err := json.Marshal(relevant)
	if err != nil {
		return ""
	}
	sum := sha256.Sum256(data)

	return hex.EncodeToString(sum[:8])
}
