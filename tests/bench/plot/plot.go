// Package plot draws the ratios of mesh-proxy to other proxies, with their confidence intervals.
package plot

import (
	"bytes"
	"fmt"
	"html"
	"math"

	"github.com/meshd/meshd/tests/bench/figure"
)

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

// Chart is a list of comparisons, in groups. Empty groups aren't drawn.
type Chart struct {
	AltText string
	Groups  []Group
}

// Group is a heading, and the comparisons below it.
type Group struct {
	Title string
	Lines []Line
}

// Line compares one metric of a workload with a peer. Outcome is "win", "loss", "tie" or [figure.Inconclusive].
type Line struct {
	Label, Peer, Outcome string
	Ratio                figure.Estimate
}

// SVG draws the chart.
func (c Chart) SVG() []byte {
	var body canvas
	body.text(chartMargin, 28, `font-size="16" font-weight="600"`, "mesh-proxy ÷ the best comparable proxy, with 95% confidence intervals")
	body.text(parityX-chartMargin, 62, `class="win" text-anchor="end"`, "← mesh-proxy wins")
	body.text(parityX+chartMargin, 62, `class="loss"`, "mesh-proxy loses →")

	y := chartTop
	for _, group := range c.Groups {
		if len(group.Lines) > 0 {
			body.group(y, group)
			y += (len(group.Lines) + 2) * lineHeight
		}
	}

	var out bytes.Buffer
	fmt.Fprintf(&out, `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 %d %d" role="img" font-family="system-ui, sans-serif" font-size="12">`, chartWidth, y-lineHeight)
	fmt.Fprintf(&out, "\n<title>%s</title>\n%s", html.EscapeString(c.AltText), chartStyle)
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
func (c *canvas) group(y int, g Group) {
	c.text(chartMargin, y, `font-weight="600"`, g.Title)

	top := y + 5
	for i, label := range [2*maxDoublings + 1]string{"≤1/8", "1/4", "1/2", "1", "2", "4", "≥8"} {
		x, class := parityX+(i-maxDoublings)*doublingWidth, "grid"
		if x == parityX {
			class = "tie"
		}
		c.text(x, y, `class="tie" text-anchor="middle"`, label)
		c.element(`<line class="%s" x1="%d" x2="%d" y1="%d" y2="%d"/>`, class, x, x, top, top+len(g.Lines)*lineHeight)
	}

	for i, line := range g.Lines {
		if i%2 == 0 {
			c.element(`<rect class="stripe" y="%d" width="100%%" height="%d"/>`, top+i*lineHeight, lineHeight)
		}
		c.line(y+(i+1)*lineHeight, line)
	}
}

func (c *canvas) line(y int, l Line) {
	class := fmt.Sprintf("class=%q", l.Outcome)
	c.text(chartMargin, y, "", l.Label)
	if l.Outcome == figure.Inconclusive {
		c.text(valueX, y, class, figure.Inconclusive)
		return
	}

	middle := y - 4
	c.element(`<line %s x1="%.1f" x2="%.1f" y1="%d" y2="%d" stroke-width="2"/>`, class, chartX(l.Ratio.Low), chartX(l.Ratio.High), middle, middle)
	c.element(`<circle %s cx="%.1f" cy="%d" r="3"/>`, class, chartX(l.Ratio.Median), middle)
	c.text(valueX, y, class, fmt.Sprintf("%.2f ×", l.Ratio.Median))
	c.text(peerX, y, "", l.Peer)
}

// chartX returns the position of a ratio. Ratios beyond the axis are drawn at its end.
func chartX(ratio float64) float64 {
	return parityX + doublingWidth*max(-maxDoublings, min(math.Log2(ratio), maxDoublings))
}
