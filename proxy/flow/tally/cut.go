package tally

import (
	"strings"

	"github.com/meshd/meshd/proxy/flow"
)

// A row for cuts has the side Ejection and a reason of the form cut/REPORTED_BY/BY/REASON, and counts them as Sessions.
// That side keeps it out of all traffic counts.
const cutPrefix = "cut/"

// CutReason returns the Reason of the row that counts a cut.
func CutReason(c flow.Cut) string {
	return cutPrefix + string(c.ReportedBy) + "/" + string(c.By) + "/" + c.Reason
}

// IsCut reports whether the row counts cuts.
func (k *Key) IsCut() bool { return k.Side == Ejection && strings.HasPrefix(k.Reason, cutPrefix) }

// Cut returns the cut that the row's Reason describes. It returns false if there is none, or if it is malformed.
func (k *Key) Cut() (flow.Cut, bool) {
	rest, isCut := strings.CutPrefix(k.Reason, cutPrefix)
	reporter, rest, _ := strings.Cut(rest, "/")
	by, reason, _ := strings.Cut(rest, "/")
	c := flow.Cut{Reason: reason, By: flow.Party(by), ReportedBy: flow.Party(reporter)}
	valid := func(p flow.Party) bool { return p == flow.Caller || p == flow.Destination }
	if !isCut || !valid(c.By) || !valid(c.ReportedBy) || reason == "" || strings.Trim(reason, "abcdefghijklmnopqrstuvwxyz-") != "" {
		return flow.Cut{}, false
	}
	return c, true
}

// cuts returns the well-formed rows that count cuts.
func (t Table) cuts() Table {
	out := Table{}
	for k, v := range t {
		if _, valid := k.Cut(); valid && k.IsCut() {
			out[k] = v
		}
	}
	return out
}

// selectsSide reports whether a row is of the kind that the question's view shows.
func (q Question) selectsSide(k *Key) bool {
	if wanted := q.Group == flow.BySite; wanted || k.IsSite() {
		return wanted && k.IsSite()
	}
	if k.IsCut() {
		return (q.By == flow.ByCut || q.Cuts) && (!q.Callers || k.Own() == k.Source)
	}
	return q.By != flow.ByCut && (k.Side == Attempt) == (q.By == flow.ByInstance) && (k.Side == Ejection) == (q.By == ByEjection)
}
