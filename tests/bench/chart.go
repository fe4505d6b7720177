package main

import (
	"bytes"
	"fmt"
	"html"
	"math"
)

// chartFile is the name of the chart, which is written next to the page.
const chartFile = "benchmarks.svg"

// The chart's layout, in pixels. Its axis is logarithmic, so that equal wins and losses look equally large.
const (
	chartWidth    = 860
	chartMargin   = 16
	chartTop      = 92
	lineHeight    = 19
	parityX       = 545
	doublingWidth = 50
	maxDoublings  = 3
	valueX        = 712
	peerX         = 764
)

// chartStyle has an opaque background, because a page's theme can differ from the browser's color scheme.
const chartStyle = `<style>
svg { color: #1f2937 } text, circle { fill: currentColor } line { stroke: currentColor }
.paper { fill: #fff } .stripe { fill: #8881 } .grid { opacity: .15 }
.win { color: #0b62c4 } .loss { color: #c2410c; font-weight: 600 } .tie, .inconclusive { color: #5b6472 }
@media (prefers-color-scheme: dark) {
  svg { color: #e5e7eb } .paper { fill: #161b22 }
  .win { color: #6cb6ff } .loss { color: #ffa057 } .tie, .inconclusive { color: #a3acb9 }
}
</style>
`

// chartLine compares one metric of a row with the best other proxy.
type chartLine struct {
	label string
	comparison
}

type chartGroup struct {
	title string
	lines []chartLine
}

// chart has the CPU time and latency of every row in which another proxy takes part.
type chart []chartGroup

func (r *report) chart() chart {
	web := chartGroup{title: "CPU time: HTTP and gRPC"}
	dedicated := chartGroup{title: "CPU time: TCP on dedicated connections (default)"}
	multiplexed := chartGroup{title: "CPU time: TCP with multiplex = true"}
	latency := chartGroup{title: "Latency"}

	for _, result := range r.Rows {
		for _, m := range result.row.metrics() {
			best, found := result.compareWithBest(m)
			if !found || m.higherIsBetter {
				continue
			}

			group, label := &web, result.row.title
			switch {
			case m.name != cpuMetric().name:
				group, label = &latency, label+": "+m.name
			case result.row.topology.multiplex:
				group = &multiplexed
			case result.row.section == tcpSection:
				group = &dedicated
			case result.row.section == gatewaySection:
				label = "ingress gateway, " + label
			}
			group.lines = append(group.lines, chartLine{label, best})
		}
	}

	return chart{web, dedicated, multiplexed, latency}
}

// altText summarizes the chart for readers who can't see it.
func (c chart) altText() string {
	count := map[outcome]int{}
	for _, group := range c {
		for _, line := range group.lines {
			count[line.outcome]++
		}
	}

	return fmt.Sprintf("Chart of CPU time and latency, relative to the best comparable proxy. "+
		"Wins: %d, losses: %d, ties: %d, inconclusive: %d. The tables on this page have the same figures.",
		count[win], count[loss], count[tie], count[inconclusive])
}

func (c chart) svg() []byte {
	var body canvas
	body.text(chartMargin, 28, `font-size="16" font-weight="600"`, "mesh-proxy ÷ the best comparable proxy, with 95% confidence intervals")
	body.text(parityX-chartMargin, 62, `class="win" text-anchor="end"`, "← mesh-proxy wins")
	body.text(parityX+chartMargin, 62, `class="loss"`, "mesh-proxy loses →")

	y := chartTop
	for _, group := range c {
		if len(group.lines) > 0 {
			body.group(y, group)
			y += (len(group.lines) + 2) * lineHeight
		}
	}

	var out bytes.Buffer
	fmt.Fprintf(&out, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" role="img" font-family="system-ui, sans-serif" font-size="12">`, chartWidth, y-lineHeight)
	fmt.Fprintf(&out, "\n<title>%s</title>\n%s", c.altText(), chartStyle)
	fmt.Fprintf(&out, "<rect class=\"paper\" width=\"100%%\" height=\"100%%\" rx=\"8\"/>\n%s</svg>\n", body.String())

	return out.Bytes()
}

// canvas collects SVG elements. Every y is the baseline of a line of text.
type canvas struct{ bytes.Buffer }

func (c *canvas) element(format string, args ...any) { fmt.Fprintf(&c.Buffer, format+"\n", args...) }

func (c *canvas) text(x, y int, attributes, text string) {
	c.element(`<text x="%d" y="%d" %s>%s</text>`, x, y, attributes, html.EscapeString(text))
}

// group draws a heading with its own axis, and the lines below it.
func (c *canvas) group(y int, g chartGroup) {
	c.text(chartMargin, y, `font-weight="600"`, g.title)

	top := y + 5
	for i, label := range [2*maxDoublings + 1]string{"≤1/8", "1/4", "1/2", "1", "2", "4", "≥8"} {
		x, class := parityX+(i-maxDoublings)*doublingWidth, "grid"
		if x == parityX {
			class = "tie"
		}
		c.text(x, y, `class="tie" text-anchor="middle"`, label)
		c.element(`<line class="%s" x1="%d" x2="%d" y1="%d" y2="%d"/>`, class, x, x, top, top+len(g.lines)*lineHeight)
	}

	for i, line := range g.lines {
		if i%2 == 0 {
			c.element(`<rect class="stripe" y="%d" width="100%%" height="%d"/>`, top+i*lineHeight, lineHeight)
		}
		c.line(y+(i+1)*lineHeight, line)
	}
}

func (c *canvas) line(y int, l chartLine) {
	class := fmt.Sprintf("class=%q", l.outcome)
	c.text(chartMargin, y, "", l.label)
	if l.outcome == inconclusive {
		c.text(valueX, y, class, string(inconclusive))
		return
	}

	middle := y - 4
	c.element(`<line %s x1="%.1f" x2="%.1f" y1="%d" y2="%d" stroke-width="2"/>`, class, chartX(l.ratio.Low), chartX(l.ratio.High), middle, middle)
	c.element(`<circle %s cx="%.1f" cy="%d" r="3"/>`, class, chartX(l.ratio.Median), middle)
	c.text(valueX, y, class, fmt.Sprintf("%.2f ×", l.ratio.Median))
	c.text(peerX, y, "", l.other)
}

// chartX returns the position of a ratio. Ratios beyond the axis are drawn at its end.
func chartX(ratio float64) float64 {
	return parityX + doublingWidth*max(-maxDoublings, min(math.Log2(ratio), maxDoublings))
}
