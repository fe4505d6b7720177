package ingress

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
)

const (
	// Traffic is steady after steadySteps consecutive steps with calls, if their median is at least minCallsPerStep.
	steadySteps     = 5
	minCallsPerStep = 3
	// It has stopped after silentSteps consecutive steps with less than a tenth of that median. The margin is for
	// scanners, some of whose requests succeed.
	silentSteps = 6
	// A busy site is judged in short steps, and a quiet one in long steps.
	shortStep, longStep = 10 * time.Second, 5 * time.Minute
)

// siteTraffic detects that a site's steady traffic has stopped. Its JSON survives a restart.
type siteTraffic struct {
	Short pace `json:"short"`
	Long  pace `json:"long"`
}

// A pace is a site's traffic, in steps of one length.
type pace struct {
	// Recent holds the call counts of the latest steps, oldest first, excluding silent steps.
	Recent      [steadySteps]float64 `json:"recent"`
	SilentSteps int                  `json:"silent_steps"`
	SilentCalls float64              `json:"silent_calls"`
	SilentSince time.Time            `json:"silent_since"`

	stepStart  time.Time
	calls      uint64
	savedUsual float64 // the result of usual when advance last reported a change
}

func (t *siteTraffic) add(calls uint64) {
	t.Short.calls += calls
	t.Long.calls += calls
}

// burstEnded reports whether what looks like a stop is only the end of a burst, such as a crawl or a load test.
func (t *siteTraffic) burstEnded() bool {
	if !t.Short.stopped() || t.Long.usual() == 0 {
		return false
	}

	callsPerShortStep := t.Short.SilentCalls / float64(t.Short.SilentSteps)

	return 10*callsPerShortStep*float64(longStep/shortStep) >= t.Long.usual()
}

// advance ends the steps that are over, and reports whether the traffic has stopped, resumed, doubled or halved. The
// pace must then be saved, or a restart at night would compare the traffic with the day's.
func (p *pace) advance(step time.Duration, now time.Time) (changed bool) {
	if p.stepStart.IsZero() {
		p.stepStart = now
	}

	wasStopped := p.stopped()

	// An idle proxy reviews its gateways less often than once a step.
	if steps := int(now.Sub(p.stepStart) / step); steps > 0 {
		for range min(steps, silentSteps) {
			p.endStep(float64(p.calls) / float64(steps))
		}
		p.stepStart, p.calls = p.stepStart.Add(time.Duration(steps)*step), 0
	}

	if p.stopped() && now.Sub(p.SilentSince) > Retention {
		*p = pace{stepStart: now}
	}

	usual := p.usual()
	changed = wasStopped != p.stopped() || usual > 2*p.savedUsual || 2*usual < p.savedUsual
	if changed {
		p.savedUsual = usual
	}

	return changed
}

func (p *pace) endStep(calls float64) {
	if 10*calls < p.usual() {
		if p.SilentSteps == 0 {
			p.SilentSince = p.stepStart
		}
		p.SilentSteps++
		p.SilentCalls += calls

		return
	}

	copy(p.Recent[:], p.Recent[1:])
	p.Recent[steadySteps-1], p.SilentSteps, p.SilentCalls = calls, 0, 0
}

// usual returns the calls per step, or 0 if the traffic isn't steady.
func (p *pace) usual() float64 {
	sorted := p.Recent
	slices.Sort(sorted[:])

	if median := sorted[steadySteps/2]; sorted[0] > 0 && median >= minCallsPerStep {
		return median
	}

	return 0
}

func (p *pace) stopped() bool { return p.SilentSteps >= silentSteps }

// trafficOf returns a site's traffic. h.mu must be held.
func (h *history) trafficOf(site string) *siteTraffic {
	if h.traffic == nil {
		h.traffic = map[string]*siteTraffic{}
	}
	if h.traffic[site] == nil {
		h.traffic[site] = new(siteTraffic)
	}

	return h.traffic[site]
}

// reviewTraffic adds a warning for each site whose steady traffic has stopped, unless an outage explains it.
func (h *history) reviewTraffic(g *Gateway, now time.Time, f *Findings) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for site, t := range h.traffic {
		if g.byName[site] == nil {
			delete(h.traffic, site)
			continue
		}

		shortChanged, longChanged := t.Short.advance(shortStep, now), t.Long.advance(longStep, now)
		f.Unsaved = f.Unsaved || shortChanged || longChanged
		if t.burstEnded() {
			t.Short = pace{}
		}

		explained := slices.ContainsFunc(f.Outages, func(p catalog.Problem) bool {
			return p.Subject == site && p.Severity != catalog.SeverityWarning
		})

		switch {
		case explained:
		case t.Short.stopped():
			f.Warnings = append(f.Warnings, t.Short.problem(f.service, site, shortStep))
		case t.Long.stopped() && (t.Short.usual() == 0 || t.Short.SilentSteps > 0):
			f.Warnings = append(f.Warnings, t.Long.problem(f.service, site, longStep))
		}
	}
}

func (p *pace) problem(service catalog.Name, site string, step time.Duration) catalog.Problem {
	const format = "steady traffic to site %s of gateway %s stopped at %s: it had about %.0f calls per minute, " +
		"and now has less than a tenth of that → " +
		"if this is unexpected, check the site's DNS records, load balancer and firewall"

	since := p.SilentSince.UTC().Format(time.RFC3339)

	return catalog.Problem{
		Code: causes.GatewayWarning, Kind: causes.SiteSilent, Subject: site, Advisory: true,
		Service: service.String(), Severity: catalog.SeverityWarning,
		Text: fmt.Sprintf(format, site, service.Short(), since, p.usual()/step.Minutes()),
	}
}
