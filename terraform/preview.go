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

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

const (
	// previewTimeout limits one request, and is longer than the servers wait for a silent host. Each resource adds previewTimePerResource.
	previewTimeout         = 6 * time.Second
	previewTimePerResource = 5 * time.Millisecond
	// previewBudget limits the time that one run spends on requests, because a plan with -parallelism=1 makes one for each block.
	previewBudget = 15 * time.Second
	// previewQuiet is how long no block must be planned before the plan is previewed again. It grows with the cost of a request.
	previewQuiet         = 100 * time.Millisecond
	previewQuietPerBlock = 50 * time.Microsecond
	// A run may resend previewResends blocks, plus previewResendsPerBlock for each block in the plan, which keeps its cost linear.
	previewResends         = 5000
	previewResendsPerBlock = 3
)

const (
	noPreview   = "no preview of the effect on live calls"
	notCombined = "this plan can't be previewed as a whole, so the combined effect of its resources may be missing"
	// coverNote follows every cut, because Terraform doesn't tell a provider when the plan is complete.
	coverNote = "This covers the resources that Terraform has planned so far. Another resource in this plan may cover these calls. " +
		"Even then, they can fail during the apply, unless that resource is created first."
)

// A planPreview shows what the blocks of one plan do to live calls, taken together. One block at a time asks the servers on behalf of all,
// and the others don't wait for it. See DESIGN.md. The zero value is ready, and its methods are safe for concurrent use.
type planPreview struct {
	mu     sync.Mutex
	blocks []blockChange
	// stopped is set once the rest of the run gets no preview.
	stopped  bool
	shown    map[string]bool // see previewLines
	warnings int
	// interrupt is set while a block previews the plan, and ends its wait. Only that block may use the fields below.
	interrupt context.CancelFunc

	previewed int // how many blocks the earlier warnings cover
	// parallel is set if the last preview covered several new blocks, so that the next one would probably be outdated at once.
	parallel bool
	// spent and resent count the time of the requests so far, and the blocks that they have repeated.
	spent  time.Duration
	resent int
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

// denies reports whether the change writes an intention that may deny calls.
func (b blockChange) denies() bool {
	return slices.ContainsFunc(b.written, func(o object) bool {
		return o.ref.Kind == client.KindIntention && o.full["action"] != string(intentions.Allow)
	})
}

// preview returns a warning about the plan's effect on live calls, unless another block will include this one in its warning.
func (r *review) preview(ctx context.Context, kind client.Kind) diag.Diagnostics {
	m, b := r.mesh, r.blockChange(kind)

	switch {
	case len(b.written)+len(b.removed)+len(b.unknown) == 0:
		return nil
	case r.isApproved():
		m.previews.stop()
		return nil
	case m.command.autoApprove && b.denies():
		return m.previews.skip(noPreview + ": with -auto-approve, a deny doesn't wait for one; to see it, run terraform plan first")
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	if !m.previews.add(b, cancel) {
		return nil
	}

	for wait := m.previews.parallel; ; wait = true {
		if wait {
			m.awaitQuietPlan(ctx)
		}

		blocks := m.previews.recorded()

		lines, failed := m.previewBlocks(ctx, blocks)
		if ctx.Err() != nil {
			return nil
		}
		if warning, done := m.previews.release(len(blocks), lines, failed); done {
			return warning
		}
	}
}

// isApproved reports whether Terraform is certainly planning the block again, just before it applies the change.
func (r *review) isApproved() bool {
	c := r.mesh.command
	if c.savedPlan {
		return true
	}

	// The first plan refreshes a resource before it updates it, and the second doesn't. Nothing distinguishes the two plans of a new resource.
	updates := len(r.before) > 0 && len(r.after) > 0

	return c.applies() && !c.noRefresh && updates && !r.mesh.plan.refreshed(r.before[0].ref)
}

// add records a block's change, and reports whether the caller must preview the plan. In that case, stop calls interrupt.
func (p *planPreview) add(b blockChange, interrupt context.CancelFunc) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.blocks = append(p.blocks, b)
	if p.interrupt != nil || p.stopped {
		return false
	}
	p.interrupt = interrupt

	return true
}

// stop ends the run's previews, including one in progress.
func (p *planPreview) stop() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.stopped = true
	if p.interrupt != nil {
		p.interrupt()
	}
}

// skip is like stop, but the first call returns a warning with the reason.
func (p *planPreview) skip(reason string) diag.Diagnostics {
	p.stop()

	p.mu.Lock()
	defer p.mu.Unlock()

	return p.warning([]previewLine{{key: reason, text: reason}})
}

func (p *planPreview) recorded() []blockChange {
	p.mu.Lock()
	defer p.mu.Unlock()

	return slices.Clip(p.blocks)
}

// release ends the caller's claim, and returns the warning for a preview of the first n blocks. It reports false, and changes nothing, if
// more blocks need a preview. A failure ends the run's previews.
func (p *planPreview) release(n int, lines []previewLine, failed bool) (diag.Diagnostics, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.stopped = p.stopped || failed; len(p.blocks) > n && !p.stopped {
		return nil, false
	}
	p.parallel = n > p.previewed+1
	p.interrupt, p.previewed = nil, n

	return p.warning(lines), true
}

// awaitQuietPlan waits until Terraform stops planning blocks, or ctx ends.
func (m *mesh) awaitQuietPlan(ctx context.Context) {
	for started := time.Now(); ctx.Err() == nil; {
		quiet := previewQuiet + time.Duration(len(m.previews.recorded()))*previewQuietPerBlock

		left := quiet - m.quietFor(started)
		if left <= 0 {
			return
		}

		select {
		case <-ctx.Done():
		case <-time.After(left):
		}
	}
}

// previewBlocks returns the lines for the effect of the blocks together, and reports whether the servers failed to compute it. It previews
// only the new blocks if the run has resent too many, and each of them alone if the servers would reject them together.
func (m *mesh) previewBlocks(ctx context.Context, all []blockChange) (lines []previewLine, failed bool) {
	p := &m.previews
	blocks, added := all, all[p.previewed:]

	if p.resent+p.previewed > previewResends+previewResendsPerBlock*len(all) {
		blocks = added
	} else {
		p.resent += p.previewed
	}

	effect, err := m.requestEffect(ctx, blocks)
	if isRejection(err) && len(p.recorded()) > len(all) {
		return nil, false // outdated, and a later block may resolve the rejection
	}

	if isRejection(err) {
		effect, err = m.separateEffects(ctx, added)
		blocks = added
		if len(all) > 1 {
			effect.Incomplete = append(effect.Incomplete, notCombined)
		}
	} else if len(blocks) < len(all) {
		effect.Incomplete = append(effect.Incomplete, notCombined)
	}

	if err != nil {
		effect.Incomplete = append(effect.Incomplete, err.Error())
	}

	return previewLines(blocks, effect), err != nil
}

// separateEffects adds up the effect of each block alone. It stops at the first error that isn't a rejection.
func (m *mesh) separateEffects(ctx context.Context, blocks []blockChange) (sum client.Effect, _ error) {
	for _, b := range blocks {
		effect, err := m.requestEffect(ctx, []blockChange{b})
		if isRejection(err) {
			effect.Incomplete = []string{fmt.Sprintf("%s for %s: %v", noPreview, slices.Concat(b.written, b.removed)[0], err)}
		} else if err != nil {
			return sum, err
		}

		sum.Findings = append(sum.Findings, effect.Findings...)
		sum.Omitted += effect.Omitted
		sum.Incomplete = append(sum.Incomplete, effect.Incomplete...)
	}

	return sum, nil
}

// requestEffect asks the servers for the effect of the blocks. An error is either their rejection of the change, or a sentence that says
// why there is no preview.
func (m *mesh) requestEffect(ctx context.Context, blocks []blockChange) (none client.Effect, _ error) {
	p, request := &m.previews, m.previewRequest(blocks)

	size := len(request.Resources) + len(request.Delete)
	if size == 0 {
		return none, nil
	}

	if p.spent > previewBudget {
		return none, fmt.Errorf("%s for the rest of this plan: previews have taken longer than %s", noPreview, previewBudget)
	}

	// This doesn't use peek, because a failed preview must not turn off the checks that can fail a plan.
	api, err := m.client(nil)
	if _, offline := m.plan.status(); offline || m.settings.pending || err != nil {
		return none, errors.New(noPreview + ": the servers can't be reached yet")
	}

	timeout := previewTimeout + time.Duration(size)*previewTimePerResource
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	started := time.Now()
	effect, err := api.Preview(limited, request)
	p.spent += time.Since(started)

	switch {
	case err == nil || isRejection(err) || errors.Is(err, client.ErrNoPreview):
		return effect, err
	case limited.Err() != nil:
		return none, fmt.Errorf("%s: it took longer than %s", noPreview, timeout.Round(time.Second))
	default:
		return none, fmt.Errorf("%s: %w", noPreview, err)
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
			if o.ref.Kind == client.KindIntention {
				planned[[2]any{o.full["source"], o.full["destination"]}] = true
			} else {
				onlyWritesIntentions = false
			}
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
	if p.shown == nil {
		p.shown = map[string]bool{}
	}

	var texts []string
	cuts := false

	for _, line := range lines {
		if !p.shown[line.key] {
			p.shown[line.key] = true
			texts, cuts = append(texts, "- "+line.text), cuts || line.cuts
		}
	}

	if len(texts) == 0 {
		return nil
	}
	if cuts {
		texts = append(texts, "", coverNote)
	}

	summary := "Effect of this plan on live calls"
	if p.warnings++; p.warnings > 1 { // Terraform shows only the first of several warnings with the same summary
		summary += fmt.Sprintf(" (part %d)", p.warnings)
	}

	return diag.Diagnostics{diag.NewWarningDiagnostic(summary, strings.Join(texts, "\n"))}
}
