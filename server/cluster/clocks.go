package cluster

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
)

// clockTolerance is the skew that earns a warning, well before certificates fail at ca.Backdate.
const clockTolerance = time.Minute

// addClocks compares each member's clock with the median. A server with a wrong clock still votes and leads, but hosts
// reject the certificates that it signs, and it expires tokens and intentions at the wrong time.
//
// clocks holds the time that each member reported, or zero. window is how long it took to collect them, so a
// difference of up to that much may be delay rather than skew.
func addClocks(members []client.Member, clocks []time.Time, window time.Duration) {
	reported := slices.DeleteFunc(slices.Clone(clocks), time.Time.IsZero)
	if len(reported) < 2 {
		return
	}

	slices.SortFunc(reported, time.Time.Compare)
	median := reported[(len(reported)-1)/2]
	reference := members[slices.IndexFunc(clocks, median.Equal)].Name

	for i, clock := range clocks {
		if clock.IsZero() {
			continue
		}

		member, skew := &members[i], clock.Sub(median)

		switch {
		case skew.Abs()-window > ca.Backdate:
			problems := Problems{member.Broken, member.BrokenKinds}
			problems.Add("clock", "%s", describeSkew(skew, reference))
			member.Broken, member.BrokenKinds = problems.Texts, problems.Kinds
		case skew.Abs()-window > clockTolerance:
			member.ClockWarning = describeSkew(skew, reference)
		default:
			member.ClockOK = skew.Abs()+window <= clockTolerance
		}
	}
}

func describeSkew(skew time.Duration, reference string) string {
	direction := "ahead of"
	if skew < 0 {
		direction = "behind"
	}

	return fmt.Sprintf("its clock is out of sync: it is %s %s the clock on %s → synchronize the servers' clocks with NTP",
		skew.Abs().Round(time.Minute), direction, reference)
}
