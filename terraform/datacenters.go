package terraform

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/server/client"
)

// A differenceWatch collects the servers' warnings that a caller's access differs between datacenters. The local intention and its copy
// are often separate blocks, so such a warning counts only if it outlasts the run. One block waits for that on behalf of all, which
// leaves Terraform's other parallel slots free. The zero value is ready, and its methods are safe for concurrent use.
type differenceWatch struct {
	mu      sync.Mutex
	texts   []string
	waiting bool
}

// splitWarnings separates the warnings about differences between datacenters from the others.
func splitWarnings(result client.Result) (others, differences []string) {
	for _, text := range result.Warnings {
		if result.WarningCodes[text] == causes.WarningDatacenters {
			differences = append(differences, text)
		} else {
			others = append(others, text)
		}
	}

	return others, differences
}

func (w *differenceWatch) add(texts []string) {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.texts = append(w.texts, texts...)
}

// divert collects a result's warnings about differences, and returns its other warnings.
func (w *differenceWatch) divert(result client.Result) []string {
	others, differences := splitWarnings(result)
	w.add(differences)

	return others
}

// claim reports whether the caller must wait for the run, and then call take.
func (w *differenceWatch) claim() bool {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.waiting || len(w.texts) == 0 {
		return false
	}
	w.waiting = true

	return true
}

func (w *differenceWatch) take() []string {
	w.mu.Lock()
	defer w.mu.Unlock()

	texts := w.texts
	w.texts, w.waiting = nil, false

	return texts
}

// awaitDifferences returns the collected warnings once the run has gone quiet. It returns nil at once if another block is waiting.
func (m *mesh) awaitDifferences(ctx context.Context) []string {
	if !m.drift.claim() {
		return nil
	}

	for started := time.Now(); m.quietFor(started) < conflictTimeout; {
		if pause(ctx) != nil {
			break
		}
	}

	return m.drift.take()
}

// plannedDifferences warns about the differences that the plan's writes, or its deletions, create together. A dry run can't combine the two.
func (m *mesh) plannedDifferences(ctx context.Context) diag.Diagnostics {
	suspected := m.awaitDifferences(ctx)
	if len(suspected) == 0 {
		return nil
	}

	writes := client.ApplyRequest{DryRun: true}
	for _, o := range m.plan.writes() {
		writes.Resources = append(writes.Resources, client.Resource{Kind: o.ref.Kind, Spec: o.spec})
	}

	relevant := []client.Kind{client.KindIntention, client.KindLabel, client.KindExport, client.KindPeer}
	removals := slices.DeleteFunc(m.plan.removals(), func(ref client.Ref) bool { return !slices.Contains(relevant, ref.Kind) })

	var written, removed client.Result
	var writeErr, removeErr error

	if len(writes.Resources) > 0 {
		written, writeErr = peek(ctx, m, func(api *client.Client) (client.Result, error) { return api.Apply(ctx, writes) })
	}
	if len(removals) > 0 {
		removed, removeErr = peek(ctx, m, func(api *client.Client) (client.Result, error) {
			return api.DeleteAll(ctx, client.DeleteRequest{Resources: removals, DryRun: true})
		})
	}

	if writeErr == nil && removeErr == nil {
		_, byWrites := splitWarnings(written)
		_, byRemovals := splitWarnings(removed)
		suspected = slices.Concat(byWrites, byRemovals)
	}

	return differenceWarning("This plan may make access differ between datacenters", suspected)
}

// writeWarnings converts the servers' warnings about a successful write to diagnostics.
func (m *mesh) writeWarnings(ctx context.Context, result client.Result) diag.Diagnostics {
	others, differences := splitWarnings(result)

	return append(warnings(others), m.lastingDifferences(ctx, differences)...)
}

// lastingDifferences warns about the differences that remain at the end of an apply that created some.
func (m *mesh) lastingDifferences(ctx context.Context, created []string) diag.Diagnostics {
	m.drift.add(created)

	suspected := m.awaitDifferences(ctx)
	if len(suspected) == 0 {
		return nil
	}

	found, err := peek(ctx, m, func(api *client.Client) (client.IntentionDifferences, error) { return api.IntentionDifferences(ctx) })
	if err == nil {
		suspected = nil
		for _, difference := range found.Differences {
			suspected = append(suspected, difference.Text)
		}
	}

	return differenceWarning("Access differs between datacenters", suspected)
}

func differenceWarning(summary string, texts []string) diag.Diagnostics {
	if len(texts) == 0 {
		return nil
	}

	const advice = "\n\nTo keep Terraform in control, add the missing intentions to the configuration instead of running the command."

	return diag.Diagnostics{diag.NewWarningDiagnostic(summary, strings.Join(texts, "\n")+advice)}
}
