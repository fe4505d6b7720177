package flowstore

import (
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/proxy/flow/tally"
)

// maxSkew is the largest clock difference that is attributed to query latency rather than clock skew.
const maxSkew = 3 * time.Second

// piece is a bucket that a query needs.
type piece struct {
	start, step int64
	chunks      [][]byte
	file        string // if there are no chunks
	// wide is true if the bucket extends beyond its step of the window.
	wide bool
}

// cover finds the fewest buckets that make up a window. Times are on the host's clock.
type cover struct {
	since, until, step int64
	open               bool // the window ends now, so there is no later data
	pieces             []piece
}

// add selects the first tier's buckets between from and to, using the next tier for buckets that don't fit the window.
func (c *cover) add(tiers []*tier, from, to int64) {
	t := tiers[0]
	for start, b := range t.buckets {
		end := start + t.step
		if start < from || start >= to || end <= c.since || start >= c.until {
			continue
		}
		last := min(end, c.until) - 1
		fits := start >= c.since && (end <= c.until || c.open) && c.stepOf(start) == c.stepOf(last)
		if first := max(start, c.since); !fits && len(tiers) > 1 && first-first%tiers[1].step >= tiers[1].from {
			c.add(tiers[1:], start, end)
			continue
		}
		c.pieces = append(c.pieces, piece{start: start, step: t.step, chunks: slices.Clone(b.chunks), file: t.file(start), wide: !fits})
	}
}

// stepOf returns the start of the step that contains at.
func (c *cover) stepOf(at int64) int64 {
	if c.step <= 0 || at < c.since {
		return c.since
	}
	return at - (at-c.since)%c.step
}

// blur returns the resolution of a row in seconds if it is too coarse for the window or its steps, and 0 otherwise.
func (c *cover) blur(p piece, v *tally.Value) int64 {
	crossesSteps := c.stepOf(v.First) != c.stepOf(v.Last)
	switch {
	case p.wide && (crossesSteps || v.First < c.since || v.Last >= c.until && !c.open):
		return p.step
	case crossesSteps && v.Last > p.start+p.step: // a long batch from while the agent was down
		return v.Last + 1 - v.First
	default:
		return 0
	}
}

// spread divides a row among the steps that it overlaps, and drops the share outside the window.
func (c *cover) spread(k *tally.Key, v *tally.Value, add func(*tally.Key, *tally.Value)) {
	if c.open {
		v.Last = min(v.Last, c.until-1)
	}
	if v.First < c.since {
		v.TakeBefore(c.since)
	}
	for v.First <= v.Last && v.First < c.until {
		end := c.until
		if c.step > 0 {
			end = min(end, c.stepOf(v.First)+c.step)
		}
		add(k, new(v.TakeBefore(end)))
	}
}

// showsRates reports whether a query is about traffic volume. The others ask whether something happened, which rounding must not hide.
func showsRates(q tally.Question) bool {
	return !q.Observed && q.By != tally.ByUse && q.By != tally.ByEjection && q.By != flow.ByCut
}

// Read answers a query that arrived at now. Times in the query and the result are on the requester's clock. For inexact, see tally.Remark.
func (s *Store) Read(q tally.Question, now time.Time) (sum tally.Table, inexact string, err error) {
	selected, err := q.Selector()
	if err != nil || !q.Since.Before(q.Until) {
		return tally.Table{}, "", err
	}
	var skew int64
	if d := now.Sub(q.Now); d.Abs() > maxSkew {
		skew = int64(d.Round(time.Second).Seconds())
	}
	c := cover{since: q.Since.Unix() + skew, until: q.Until.Unix() + skew, step: int64(q.Step.Std().Seconds()), open: q.Until.After(q.Now)}
	if c.open && (q.Observed || q.By == tally.ByUse) {
		// The proxies have just reported their open sessions, possibly after the requester's last second ended.
		c.until = max(c.until, now.Add(maxSkew).Unix())
	}

	s.mu.Lock()
	c.add(s.tiers, 0, c.until)
	from := s.tiers[0].from
	s.mu.Unlock()

	sum = tally.Table{}
	add := func(k *tally.Key, v *tally.Value) {
		if c.step > 0 {
			k.Time = c.stepOf(v.First) - skew
		}
		v.First, v.Last = v.First-skew, v.Last-skew
		sum.Add(k, v)
	}
	var widest int64
	for _, p := range c.pieces {
		err := s.scan(p, func(k *tally.Key, v *tally.Value) {
			if v.Last < c.since || v.First >= c.until || !selected(k, v) {
				return
			}
			length := c.blur(p, v)
			if widest = max(widest, length); length > 0 && showsRates(q) {
				c.spread(k, v, add)
			} else {
				add(k, v)
			}
		})
		if err != nil {
			inexact = "cannot read its traffic history for " + tally.Time(p.start-skew).Format(time.RFC3339)
		}
	}
	switch {
	case inexact != "":
	case from > c.since:
		inexact = "it ran out of space for traffic history before " + tally.Time(from-skew).Format(time.RFC3339)
	case widest > 0:
		inexact = fmt.Sprintf("part of this range has only %d-second resolution", widest)
	}
	return sum, inexact, nil
}

func (s *Store) scan(p piece, each func(*tally.Key, *tally.Value)) error {
	if p.chunks == nil {
		h, table, err := s.read(p.file)
		if err != nil {
			return err
		}
		p.chunks = chunksOf(table, h.TCPTable)
	}
	for _, chunk := range p.chunks {
		if err := tally.Scan(chunk, each); err != nil {
			return err
		}
	}
	return nil
}
