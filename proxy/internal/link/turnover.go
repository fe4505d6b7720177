package link

import "time"

const (
	// A queued call scores a point by getting an idle link, and loses newLinkPenalty by opening one.
	newLinkPenalty   = 2
	highTurnover     = 8
	maxTurnoverScore = 4 * highTurnover
)

// turnover tells short calls that take turns on existing links from a pool that is filling. More links would only
// slow down the former, whereas the latter needs one for each call. It is not safe for concurrent use.
type turnover struct {
	score     int
	lastReuse time.Time
}

func (t *turnover) reused(now time.Time) {
	t.score = min(t.score+1, maxTurnoverScore)
	t.lastReuse = now
}

func (t *turnover) opened() { t.score = max(t.score-newLinkPenalty, 0) }

// high reports whether most queued calls are getting idle links.
func (t *turnover) high(now time.Time) bool {
	return t.score >= highTurnover && now.Sub(t.lastReuse) < recentSuccess
}
