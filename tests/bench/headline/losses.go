package headline

import (
	"fmt"
	"regexp"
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

// overloadLimit finds the CPU limit in the introduction of the overload table.
var overloadLimit = regexp.MustCompile(`limited to (\d+% of a core)`)

// losses returns every loss in the proxy or load section. An unknown table is an error, because it could hide one.
func (p *page) losses() []loss {
	withoutPeers := []string{"Optional features", captureTable}

	var all []loss

	for _, r := range p.rows {
		workload := r.cells[0]

		switch {
		case slices.Contains([]string{httpTable, tcpTable, burstTable, "Warm-up"}, r.table):
			all = append(all, p.ratioLosses(r, workload, "CPU")...)
		case r.table == gatewayTable:
			all = append(all, p.ratioLosses(r, r.table+", "+workload, "CPU")...)
		case r.table == latencyTable:
			if metric := p.cell(r, "figure"); !strings.HasPrefix(metric, "added ") { // those repeat the absolute figures
				all = append(all, p.ratioLosses(r, workload, metric)...)
			}
		case r.table == "Memory":
			all = append(all, p.memoryLosses(r)...)
		case r.table == "Slow and failing instances":
			all = append(all, p.failureLosses(r)...)
		case r.table == "Idle sessions":
			all = append(all, p.idleSessionLosses(r)...)
		case r.table == "Overload":
			all = append(all, p.overloadLosses(r)...)
		case !slices.Contains(withoutPeers, r.table):
			p.errorf("can't check row %q of the unknown table %q for losses: add the table to losses.go", workload, r.table)
		}
	}

	return all
}

// ratioLosses checks a row of ratios.
func (p *page) ratioLosses(r row, workload, metric string) (found []loss) {
	for _, column := range r.columns {
		peer, ok := strings.CutPrefix(column, ratioPrefix)
		cell := r.get(column)
		if !ok || cell == figure.Missing {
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

func (p *page) memoryLosses(r row) (found []loss) {
	ours := p.row(r.table, mesh)
	for _, metric := range r.columns[1:] {
		candidate := loss{workload: "Memory of idle proxies", metric: metric, peer: r.cells[0]}
		found = append(found, p.valueLoss(candidate, lowerIsBetter, r.get(metric), ours.get(metric))...)
	}

	return found
}

// failureLosses checks the results that a caller notices.
func (p *page) failureLosses(r row) []loss {
	compare := func(column, metric string, d direction) []loss {
		ours := p.cell(p.row(r.table, r.cells[0], mesh), column)
		candidate := loss{workload: "Slow or failing instances", metric: metric, peer: p.cell(r, "proxy")}

		return p.valueLoss(candidate, d, r.get(column), ours)
	}

	return append(compare("success rate", "success rate", higherIsBetter), compare("p99, ms", "p99", lowerIsBetter)...)
}

// idleSessionLosses checks what idle sessions cost.
func (p *page) idleSessionLosses(r row) []loss {
	compare := func(column, metric string) []loss {
		ours := p.cell(p.row(r.table, mesh), column)
		candidate := loss{workload: "Thousands of idle TCP sessions", metric: metric, peer: r.cells[0]}

		return p.valueLoss(candidate, lowerIsBetter, r.get(column), ours)
	}

	return slices.Concat(compare("share of a core", "CPU"), compare("memory", "memory"), compare("p99 with", "p99"))
}

// overloadLosses checks how many calls succeed before and during a spike, and how long the recovery takes.
func (p *page) overloadLosses(r row) []loss {
	limit := overloadLimit.FindStringSubmatch(p.text)
	if limit == nil {
		p.errorf("table %q doesn't state its CPU limit", r.table)
		return nil
	}

	ours := p.row(r.table, r.cells[0], mesh)
	compare := func(column string, d direction) []loss {
		candidate := loss{workload: "Overload, on at most " + limit[1], metric: column, peer: p.cell(r, "proxy")}

		return p.valueLoss(candidate, d, r.get(column), p.cell(ours, column))
	}

	return slices.Concat(
		compare("capacity", higherIsBetter),
		compare("goodput", higherIsBetter),
		compare("recovery", lowerIsBetter),
	)
}

// valueLoss completes and returns a candidate if the peer's cell beats mesh-proxy's.
// Single measurements have no interval, so every difference counts.
func (p *page) valueLoss(candidate loss, d direction, peerCell, ourCell string) []loss {
	if candidate.peer == mesh || peerCell == figure.Missing || ourCell == figure.Missing {
		return nil
	}

	if peerCell == figure.Inconclusive || ourCell == figure.Inconclusive {
		candidate.inconclusive = true
		return []loss{candidate}
	}

	if float64(d)*(p.number(ourCell)-p.number(peerCell)) <= 0 {
		return nil
	}

	peer, ours := p.positive(peerCell), p.positive(ourCell)
	candidate.ratio = max(ours, peer) / min(ours, peer)
	candidate.amount = times(candidate.ratio)
	if d == higherIsBetter || p.number(peerCell) == 0 || strings.HasPrefix(ourCell, lowerBound) {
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
