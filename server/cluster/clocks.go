package cluster

import (
	"slices"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
)

// addClocks marks the members whose clocks are far from the median. Such a server still votes and leads, but hosts reject the certificates
// that it signs, and it expires tokens and intentions at the wrong time. clocks holds the time that each member reported, or zero.
func addClocks(members []client.Member, clocks []time.Time) {
	told := slices.DeleteFunc(slices.Clone(clocks), time.Time.IsZero)
	if len(told) < 2 {
		return
	}
	slices.SortFunc(told, time.Time.Compare)
	middle := told[(len(told)-1)/2]
	reference := members[slices.IndexFunc(clocks, middle.Equal)].Name
	for i, clock := range clocks {
		apart, side := clock.Sub(middle), "ahead of"
		if clock.IsZero() || apart.Abs() <= ca.Backdate {
			continue
		}
		if apart < 0 {
			side = "behind"
		}
		problems := Problems{members[i].Broken, members[i].BrokenKinds}
		problems.Add("clock",
			"its clock is %s %s the clock on %s → synchronize the servers' clocks with NTP", apart.Abs().Round(time.Minute), side, reference)
		members[i].Broken, members[i].BrokenKinds = problems.Texts, problems.Kinds
	}
}
