package headline

import (
	"fmt"
	"slices"
	"strings"

	"github.com/meshd/meshd/tests/bench/figure"
)

// loss is a metric of a workload in which a peer beats mesh-proxy.
type loss struct {
	workload, metric, peer string
	// ratio is how many times better the peer is, and amount is how the README states that.
	ratio  float64
	amount string
	// inconclusive marks a comparison that could be a loss, but has no ratio.
	inconclusive bool
}

// isPeer reports whether a column or contender is another proxy. Unknown names are, so that new peers count.
func isPeer(name string) bool {
	return !slices.Contains([]string{"traffic", "figure", "direct", mesh, control, "base", "reference", "round-robin"}, name)
}

// losses returns every loss on the proxy or load page. An unknown table is an error, because it could hide one.
func (p *page) losses() []loss {
	withoutRanking := []string{
		"Load distribution", // only checks that the CPU comparison is fair
		"Handshakes",        // likewise
		"Optional features", // has no peers
		"Idle host",         // has no peers
		captureTable,        // has no peers
		"Regression guard",  // has no results
	}

	var all []loss

	for _, r := range p.rows {
		workload := r.cells[0]

		switch {
		case slices.Contains([]string{httpTable, tcpTable, burstTable, "Warm-up"}, r.table):
			all = append(all, p.ratioLosses(r, ratioPrefix, workload, "CPU")...)
		case r.table == gatewayTable:
			all = append(all, p.ratioLosses(r, ratioPrefix, r.table+", "+workload, "CPU")...)
		case r.table == latencyTable:
			all = append(all, p.latencyLosses(r)...)
		case r.table == "Memory":
			all = append(all, p.memoryLosses(r)...)
		case r.table == "Slow and failing instances":
			all = append(all, p.failureLosses(r)...)
		case r.table == "Idle sessions":
			all = append(all, p.idleSessionLosses(r)...)
		case r.table == "Overload":
			all = append(all, p.overloadLosses(r)...)
		case !slices.Contains(withoutRanking, r.table):
			p.errorf("can't check row %q of the unknown table %q for losses: add the table to losses.go", workload, r.table)
		}
	}

	return all
}

// ratioLosses checks a row of ratios, whose columns are named by a prefix and a contender.
func (p *page) ratioLosses(r row, prefix, workload, metric string) (found []loss) {
	for _, column := range r.columns {
		peer, ok := strings.CutPrefix(column, prefix)
		cell := r.get(column)
		if !ok || !isPeer(peer) || cell == figure.Missing {
			continue
		}

		candidate := loss{workload: workload, metric: metric, peer: peer, inconclusive: cell == figure.Inconclusive}
		d := directionOf(metric)

		switch {
		case candidate.inconclusive:
			found = append(found, candidate)
		case p.compareRatio(cell, d) == lost:
			ratio := p.number(cell)
			candidate.ratio, candidate.amount = max(ratio, 1/ratio), times(ratio)
			found = append(found, candidate)
		}
	}

	return found
}

func directionOf(metric string) direction {
	if strings.HasSuffix(metric, "/s") {
		return higherIsBetter
	}

	return lowerIsBetter
}

func (p *page) latencyLosses(r row) (found []loss) {
	workload, metric := r.cells[0], p.cell(r, "figure")
	if name, ok := strings.CutPrefix(metric, "ratio of "); ok {
		return p.ratioLosses(r, "", workload, strings.Replace(name, "medians", "median", 1))
	}

	// Added latencies repeat the absolute ones, and the client's delay isn't a proxy's result.
	if strings.HasPrefix(metric, "added ") || strings.HasPrefix(metric, "client's own delay") {
		return nil
	}

	// A ratio has an interval, so it takes precedence.
	for _, name := range []string{metric, metric + "s", "added " + metric + "s"} {
		if _, ok := p.lookup(r.table, workload, "ratio of "+name); ok {
			return nil
		}
	}

	for _, peer := range r.columns {
		candidate := loss{workload: workload, metric: metric, peer: peer}
		found = append(found, p.valueLoss(candidate, directionOf(metric), r.get(peer), r.get(mesh), r.get(control))...)
	}

	return found
}

func (p *page) memoryLosses(r row) (found []loss) {
	peer := r.cells[0]
	if !isPeer(peer) {
		return nil
	}

	ours, second := p.row(r.table, mesh), p.row(r.table, control)
	for _, metric := range r.columns[1:] {
		candidate := loss{workload: "Memory of idle proxies", metric: metric, peer: peer}
		found = append(found, p.valueLoss(candidate, lowerIsBetter, r.get(metric), ours.get(metric), second.get(metric))...)
	}

	return found
}

// failureLosses checks the results that a caller notices. This table has no control, so every difference counts.
func (p *page) failureLosses(r row) []loss {
	compare := func(column, metric string, d direction) []loss {
		ours := p.cell(p.row(r.table, r.cells[0], mesh), column)
		candidate := loss{workload: "Slow or failing instances", metric: metric, peer: p.cell(r, "proxy")}

		return p.valueLoss(candidate, d, r.get(column), ours, ours)
	}

	return append(compare("success rate", "success rate", higherIsBetter), compare("p99, ms", "p99", lowerIsBetter)...)
}

// idleSessionLosses checks what idle sessions cost. This table has no control either.
func (p *page) idleSessionLosses(r row) []loss {
	compare := func(column, metric string) []loss {
		ours := p.cell(p.row(r.table, mesh), column)
		candidate := loss{workload: "Thousands of idle TCP sessions", metric: metric, peer: r.cells[0]}

		return p.valueLoss(candidate, lowerIsBetter, r.get(column), ours, ours)
	}

	return slices.Concat(compare("share of a core", "CPU"), compare("memory", "memory"), compare("p99 with", "p99"))
}

// overloadLosses checks how many calls succeed before and during a spike, and how long the recovery takes.
func (p *page) overloadLosses(r row) []loss {
	peer := p.cell(r, "proxy")
	if !isPeer(peer) {
		return nil
	}

	ours, second := p.row(r.table, r.cells[0], mesh), p.row(r.table, r.cells[0], control)
	compare := func(column string, d direction) []loss {
		candidate := loss{workload: r.table, metric: column, peer: peer}

		return p.valueLoss(candidate, d, r.get(column), p.cell(ours, column), second.get(column))
	}

	return slices.Concat(
		compare("capacity", higherIsBetter),
		compare("goodput", higherIsBetter),
		compare("recovery", lowerIsBetter),
	)
}

// valueLoss completes and returns a candidate if the peer's cell beats mesh-proxy's and the control's.
func (p *page) valueLoss(candidate loss, d direction, peerCell, ourCell, controlCell string) []loss {
	if !isPeer(candidate.peer) || peerCell == figure.Missing || ourCell == figure.Missing {
		return nil
	}

	if slices.Contains([]string{peerCell, ourCell, controlCell}, figure.Inconclusive) {
		candidate.inconclusive = true
		return []loss{candidate}
	}

	peer, ours, sign := p.number(peerCell), p.number(ourCell), float64(d)
	if !beatsBoth(sign*peer, sign*ours, sign*p.number(controlCell)) {
		return nil
	}

	candidate.ratio = max(ours, peer) / min(ours, peer)
	candidate.amount = times(candidate.ratio)
	if d == higherIsBetter || peer == 0 || strings.HasPrefix(ourCell, lowerBound) {
		candidate.amount = strings.ReplaceAll(ourCell+" vs. "+peerCell, " %", "%")
	}

	return []loss{candidate}
}

// times formats a ratio, with an extra digit if it is small.
func times(ratio float64) string {
	if ratio < 1.1 {
		return fmt.Sprintf("%.2f×", ratio)
	}

	return fmt.Sprintf("%.1f×", ratio)
}
