package trafficstop

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
)

const (
	// A site's traffic is measured in short steps, which suit a busy site, and in long steps, which suit a quiet one.
	shortStep, longStep = 10 * time.Second, 5 * time.Minute
	// It is steady after levelSteps consecutive steps with a median of minLevel calls, and stops after silentSteps.
	minLevel, silentSteps = 3, 6
	// retention is how long a warning lasts if the traffic doesn't return.
	retention = 24 * time.Hour
	// reasonFormat is a warning's Reason: the time of the stop, the step in seconds, and the usual calls per step.
	reasonFormat = "%d/%d/%d"
)

// A siteKey identifies a gateway's site on one host.
type siteKey struct {
	node    string
	gateway catalog.Name
	name    string
}

// siteTraffic holds a site's traffic for each step length.
type siteTraffic map[time.Duration]*series

// A series is a site's traffic in steps of one length.
type series struct {
	Run

	step time.Duration
	// added is the start of the latest step with calls, and until is the end of the host's latest response.
	added, until time.Time
}

func newSiteTraffic() siteTraffic {
	traffic := siteTraffic{}
	for _, step := range []time.Duration{shortStep, longStep} {
		traffic[step] = &series{step: step, Run: Run{Rule: Rule{MinDuration: levelSteps * step, MinLevel: minLevel}}}
	}

	return traffic
}

// update adds the new steps of a response, which is keyed by Unix time. Consecutive responses overlap.
func (s *series) update(steps map[int64]Step, until time.Time) {
	for _, start := range slices.Sorted(maps.Keys(steps)) {
		if step := steps[start]; step.Start.After(s.added) {
			s.Add(step)
			s.added = step.Start
		}
	}

	s.until = until
	if until.Sub(s.End) > retention {
		s.Run = Run{Rule: s.Rule}
	}
}

func (s *series) stopped() bool { return s.Steady() && s.until.Sub(s.End) >= silentSteps*s.step }

func (t siteTraffic) expired(now time.Time) bool {
	return now.Sub(t[shortStep].End) > retention && now.Sub(t[longStep].End) > retention
}

// findStop returns the series that shows a stop, or nil.
func (t siteTraffic) findStop() *series {
	short, long := t[shortStep], t[longStep]

	// The end of a crawl or a load test isn't a stop, as long as the site keeps a tenth of its long-term level.
	if short.stopped() && long.Steady() {
		remaining := float64(short.strays) * longStep.Seconds() / short.until.Sub(short.End).Seconds()
		if 10*remaining >= float64(long.level()) {
			short.Run = Run{Rule: short.Rule}
		}
	}

	busyNow := short.Steady() && !short.End.Before(short.until)

	switch {
	case short.stopped():
		return short
	case long.stopped() && !busyNow:
		return long
	default:
		return nil
	}
}

func (s *series) warning(site siteKey) catalog.Problem {
	const format = "steady traffic to site %s of gateway %s stopped at %s: it had about %.0f calls per minute, " +
		"and now has less than a tenth of that → " +
		"if this is unexpected, check the site's DNS records, load balancer and firewall"

	perMinute := float64(s.level()) / s.step.Minutes()

	return catalog.Problem{
		Code: causes.GatewayWarning, Kind: causes.SiteSilent, Subject: site.name,
		Service: site.gateway.String(), Severity: catalog.SeverityWarning, Advisory: true,
		Reason: fmt.Sprintf(reasonFormat, s.End.Unix(), int64(s.step.Seconds()), s.level()),
		Text:   fmt.Sprintf(format, site.name, site.gateway.Short(), s.End.UTC().Format(time.RFC3339), perMinute),
	}
}

// restore continues from an earlier leader's warning. It ignores one that it can't parse.
func (t siteTraffic) restore(warning catalog.Problem) {
	var (
		stoppedAt, stepSeconds int64
		level                  uint64
	)

	_, err := fmt.Sscanf(warning.Reason, reasonFormat, &stoppedAt, &stepSeconds, &level)
	s := t[time.Duration(stepSeconds)*time.Second]
	if err != nil || s == nil {
		return
	}

	end := time.Unix(stoppedAt, 0)
	for range levelSteps {
		s.Add(Step{Start: end.Add(-s.Rule.MinDuration), End: end, Calls: level})
	}
	s.added, s.until = end.Add(-s.step), end.Add(silentSteps*s.step)
}
