package terraform

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/meshd/meshd/server/client"
)

const (
	// previewTimeout limits one request, and is longer than the servers wait for a silent host. Each resource adds previewTimePerResource.
	previewTimeout         = 6 * time.Second
	previewTimePerResource = 5 * time.Millisecond
	// previewBudget limits the time that one run spends on requests, because a plan with -parallelism=1 makes one for each block.
	previewBudget = 15 * time.Second
	// previewQuiet is how long no block must be planned before the plan is previewed again. It grows with the cost of a request.
	previewQuiet         = 200 * time.Millisecond
	previewQuietPerBlock = 500 * time.Microsecond
)

const (
	noPreview = "no preview of the effect on live calls"
	// coverNote follows every cut, because Terraform doesn't tell a provider when the plan is complete.
	coverNote = "This covers the resources that Terraform has planned so far. Another resource in this plan may cover these calls. " +
		"Even then, they can fail during the apply, unless that resource is created first."
)

// A planPreview shows what the blocks of one plan do to live calls, taken together. One block at a time asks the servers on behalf of all,
// and the others don't wait for it. See DESIGN.md. The zero value is ready, and its methods are safe for concurrent use.
type planPreview struct {
	mu     sync.Mutex
	blocks []blockChange
	// claimed is set while a block previews the plan. Only that block may use the fields below.
	claimed bool

	previewed int // how many blocks the earlier warnings cover
	// parallel is set if the last preview covered several new blocks, so that the next one would probably be outdated at once.
	parallel bool
	spent    time.Duration
	// stopped is set once a warning has said that the rest of the plan gets no preview.
	stopped  bool
	shown    map[string]bool // see previewLines
	warnings int
}

// A blockChange is the part of one block's change that can affect calls.
type blockChange struct {
	written, removed []object
	// unknown names the resources whose values aren't known until apply.
	unknown []string
}

// blockChange returns what to preview for a block of the given kind.
func (r *review) blockChange(kind client.Kind) (b blockChange) {
	if isGrant(kind) || kind == client.KindJoinRule {
		return b
	}

	// A new node is often named after its VM, and has no instances to cut off.
	isNewNode := kind == client.KindNode && r.creates
	if (r.unnamed || r.deferred) && !isNewNode {
		b.unknown = append(b.unknown, "a resource of kind "+string(kind))
	}

	for _, o := range r.written {
		if o.spec != nil {
			b.written = append(b.written, o)
		} else if !isNewNode {
			b.unknown = append(b.unknown, o.String())
		}
	}

	if !r.unnamed || r.replaces { // otherwise, the name may turn out to be the same
		b.removed = r.removed
	}

	return b
}

// add records a block's change, and reports whether the caller must preview the plan.
func (p *planPreview) add(b blockChange) bool {
	if len(b.written)+len(b.removed)+len(b.unknown) == 0 {
		return false
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	p.blocks = append(p.blocks, b)
	if p.claimed || p.stopped {
		return false
	}
	p.claimed = true

	return true
}

func (p *planPreview) recorded() []blockChange {
	p.mu.Lock()
	defer p.mu.Unlock()

	return slices.Clip(p.blocks)
}

// release ends the caller's claim, and returns the warning for an effect of the given blocks. It reports false, and changes nothing, if
// more blocks need a preview.
func (p *planPreview) release(blocks []blockChange, effect client.Effect) (diag.Diagnostics, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if len(p.blocks) > len(blocks) && !p.stopped {
		return nil, false
	}
	p.parallel = len(blocks) > p.previewed+1
	p.claimed, p.previewed = false, len(blocks)

	return p.warning(previewLines(blocks, effect)), true
}

// preview returns a warning about the plan's effect on live calls, unless another block will include this one in its warning.
func (m *mesh) preview(ctx context.Context, b blockChange) diag.Diagnostics {
	if !m.previews.add(b) {
		return nil
	}

	for wait := m.previews.parallel; ; wait = true {
		if wait && !m.awaitQuietPlan(ctx) {
			return nil // the plan has had its preview, and this block may be a deny
		}

		blocks := m.previews.recorded()
		if warning, done := m.previews.release(blocks, m.effectOf(ctx, blocks)); done {
			return warning
		}
	}
}

// awaitQuietPlan waits until Terraform stops planning blocks. It reports false if the apply starts, or if ctx ends.
func (m *mesh) awaitQuietPlan(ctx context.Context) bool {
	for started := time.Now(); ; time.Sleep(previewQuiet / 5) {
		if applying, _ := m.plan.status(); applying || ctx.Err() != nil {
			return false
		}
		if m.quietFor(started) > previewQuiet+time.Duration(len(m.previews.recorded()))*previewQuietPerBlock {
			return true
		}
	}
}

// effectOf returns the effect of the blocks together. If the servers would reject them, it returns the effect of each new block alone.
func (m *mesh) effectOf(ctx context.Context, blocks []blockChange) client.Effect {
	p := &m.previews

	effect, err := m.requestEffect(ctx, blocks)
	if !isRejection(err) {
		return effect
	}
	if len(p.recorded()) > len(blocks) {
		return effect // outdated, and a later block may resolve the rejection
	}

	for _, b := range blocks[p.previewed:] {
		alone := client.Effect{}
		if len(blocks) > 1 {
			alone, err = m.requestEffect(ctx, []blockChange{b})
		}
		if isRejection(err) {
			alone.Incomplete = []string{fmt.Sprintf("%s for %s: %v", noPreview, slices.Concat(b.written, b.removed)[0], err)}
		}

		effect.Findings = append(effect.Findings, alone.Findings...)
		effect.Omitted += alone.Omitted
		effect.Incomplete = append(effect.Incomplete, alone.Incomplete...)

		if p.stopped {
			break
		}
	}

	if len(blocks) > 1 {
		effect.Incomplete = append(effect.Incomplete, "the servers can't evaluate this plan as a whole, so the combined effect of its resources may be missing")
	}

	return effect
}

// requestEffect asks the servers for the effect of the blocks. It returns an error only if they would reject the change. After any other
// failure, it stops the run's previews, and the effect says so.
func (m *mesh) requestEffect(ctx context.Context, blocks []blockChange) (client.Effect, error) {
	p, request := &m.previews, m.previewRequest(blocks)

	size := len(request.Resources) + len(request.Delete)
	if size == 0 {
		return client.Effect{}, nil
	}

	stop := func(reason string) (client.Effect, error) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.stopped = true

		return client.Effect{Incomplete: []string{reason}}, nil
	}

	if p.spent > previewBudget {
		return stop(fmt.Sprintf("%s for the rest of this plan: previews have taken longer than %s", noPreview, previewBudget))
	}

	// This doesn't use peek, because a failed preview must not turn off the checks that can fail a plan.
	api, err := m.client(nil)
	if _, offline := m.plan.status(); offline || m.settings.pending || err != nil {
		return stop(noPreview + ": the servers can't be reached yet")
	}

	timeout := previewTimeout + time.Duration(size)*previewTimePerResource
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	started := time.Now()
	effect, err := api.Preview(limited, request)
	p.spent += time.Since(started)

	switch {
	case err == nil || isRejection(err):
		return effect, err
	case errors.Is(err, client.ErrNoPreview):
		return stop(err.Error())
	case limited.Err() != nil:
		return stop(fmt.Sprintf("%s: it took longer than %s", noPreview, timeout.Round(time.Second)))
	default:
		return stop(fmt.Sprintf("%s: %v", noPreview, err))
	}
}

// previewRequest returns the state that the blocks leave behind.
func (m *mesh) previewRequest(blocks []blockChange) (request client.PreviewRequest) {
	written := map[string]client.Resource{}

	for _, b := range blocks {
		for _, o := range b.written {
			written[o.ref.Path()] = client.Resource{Kind: o.ref.Kind, Spec: o.spec}
		}

		for _, o := range b.removed {
			switch {
			case m.plan.kept(o.ref): // it moves to another block
			case o.ref.Kind == client.KindNamespace:
				// Calls need instances, and a namespace that has any only loses its settings. See kindResource.leave.
				written[o.ref.Path()] = client.Resource{Kind: o.ref.Kind, Spec: fmt.Appendf(nil, `{"name":%q}`, o.ref.Name())}
			default:
				request.Delete = append(request.Delete, o.ref)
			}
		}
	}

	for _, path := range slices.Sorted(maps.Keys(written)) {
		request.Resources = append(request.Resources, written[path])
	}

	return request
}

// A previewLine is one line of a warning. A run shows each key once, because a finding's text changes with the traffic.
type previewLine struct {
	key, text string
	cuts      bool
}

// previewLines returns the lines for an effect. It omits gains that only restate an intention in the plan.
func previewLines(blocks []blockChange, effect client.Effect) (lines []previewLine) {
	notes := client.Effect{Omitted: effect.Omitted, Incomplete: effect.Incomplete}.Warnings()
	planned, onlyWritesIntentions := map[[2]any]bool{}, true

	for _, b := range blocks {
		onlyWritesIntentions = onlyWritesIntentions && len(b.removed) == 0

		for _, o := range b.written {
			planned[[2]any{o.full["source"], o.full["destination"]}] = true
			onlyWritesIntentions = onlyWritesIntentions && o.ref.Kind == client.KindIntention
		}
		for _, name := range b.unknown {
			notes = append(notes, fmt.Sprintf("%s for %s: its values aren't known until apply", noPreview, name))
		}
	}

	for _, f := range effect.Findings {
		if f.Type == client.FindingGain && (onlyWritesIntentions || planned[[2]any{f.Source, f.Destination}]) {
			continue
		}

		line := previewLine{key: f.Text, text: f.Text, cuts: f.Type == client.FindingCut || f.Type == client.FindingMayCut}
		if f.Source != "" {
			line.key = fmt.Sprintln(f.Type, f.Source, f.Destination)
		}
		lines = append(lines, line)
	}

	for _, note := range notes {
		lines = append(lines, previewLine{key: note, text: note})
	}

	return lines
}

// warning returns the lines that the run hasn't shown yet. The caller holds mu.
func (p *planPreview) warning(lines []previewLine) diag.Diagnostics {
	lines = slices.DeleteFunc(lines, func(line previewLine) bool { return p.shown[line.key] })
	if len(lines) == 0 {
		return nil
	}

	if p.shown == nil {
		p.shown = map[string]bool{}
	}

	var texts []string

	for _, line := range lines {
		p.shown[line.key] = true
		if text := "- " + line.text; !slices.Contains(texts, text) {
			texts = append(texts, text)
		}
	}

	if slices.ContainsFunc(lines, func(line previewLine) bool { return line.cuts }) {
		texts = append(texts, "", coverNote)
	}

	summary := "Effect of this plan on live calls"
	if p.warnings++; p.warnings > 1 { // Terraform shows only the first of several warnings with the same summary
		summary += fmt.Sprintf(" (part %d)", p.warnings)
	}

	return diag.Diagnostics{diag.NewWarningDiagnostic(summary, strings.Join(texts, "\n"))}
}
