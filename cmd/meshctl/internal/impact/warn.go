package impact

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

const (
	// writeBudget limits how long the check delays a write, because a silent host must not hold up a deny.
	writeBudget = 2 * time.Second
	// maxWarnings limits the warnings before a write. A dry run prints all of them.
	maxWarnings = 20
)

// A Write is a change to one resource. A nil Spec deletes it.
type Write struct {
	Ref  client.Ref
	Spec json.RawMessage
}

// Warn prints the live callers that the writes would cut off. If prune names a set, its other members count as deleted.
// The check is advisory, so it never fails.
func Warn(ctx context.Context, app *cli.App, api *client.Client, prune string, writes ...Write) {
	for _, warning := range Warnings(ctx, app, api, prune, writes...) {
		app.Note("warning: %s", warning)
	}
}

// Warnings is like Warn, but returns the warnings, so that they can be printed after the write.
func Warnings(ctx context.Context, app *cli.App, api *client.Client, prune string, writes ...Write) []string {
	if prune == "" && !slices.ContainsFunc(writes, Write.mayRestrict) {
		return nil
	}

	budget := writeBudget
	if app.DryRun {
		budget = cli.DefaultWait
	}

	limited, cancel := context.WithTimeout(ctx, budget)
	defer cancel()

	who, err := api.Whoami(limited)
	if err != nil {
		return nil // the write reports why the servers can't be used
	}

	p := &prediction{api: api, rules: who.Rules, trustDomain: who.TrustDomain, stored: config{}, warnings: map[string]string{}}
	err = p.run(limited, prune, writes)

	warnings := slices.Compact(slices.Sorted(maps.Values(p.warnings)))
	if more := len(warnings) - maxWarnings; more > 0 && !app.DryRun {
		warnings = append(warnings[:maxWarnings], fmt.Sprintf("this change affects %d more callers", more))
	}

	if err != nil && limited.Err() != nil && ctx.Err() == nil {
		warnings = append(warnings, fmt.Sprintf("could not check within %s whether this change cuts live callers", budget))
	}

	return warnings
}

// mayRestrict reports whether a write could make any call fail.
func (w Write) mayRestrict() bool {
	if w.Ref.Kind != client.KindIntention {
		return slices.Contains([]client.Kind{client.KindAdoption, client.KindNode, client.KindNamespace, client.KindLabel}, w.Ref.Kind)
	}

	intention := decode[intentions.Intention](w.Spec)
	now := time.Now()

	return !intention.At(now).AllowsAll() || intention.Mode == intentions.ModeObserve || intention.Expired(now)
}

// differs reports whether a write changes anything about a stored spec that matters to callers.
func (w Write) differs(stored json.RawMessage) bool {
	switch w.Ref.Kind {
	case client.KindNode:
		return !slices.Equal(decode[catalog.Node](stored).Addresses, decode[catalog.Node](w.Spec).Addresses)
	case client.KindNamespace:
		return !reflect.DeepEqual(decode[catalog.Namespace](stored).Observe, decode[catalog.Namespace](w.Spec).Observe)
	default:
		return !reflect.DeepEqual(decode[any](stored), decode[any](w.Spec))
	}
}

// withPruned adds the deletion of the set's members that aren't written.
func withPruned(ctx context.Context, api *client.Client, set string, writes []Write) ([]Write, error) {
	if set == "" {
		return writes, nil
	}

	item, err := api.Get(ctx, client.Ref{Kind: client.KindSet, Parts: []string{set}})
	if err != nil && client.CodeOf(err) != client.CodeNotFound {
		return nil, err
	}

	written := map[string]bool{}
	for _, write := range writes {
		written[write.Ref.Path()] = true
	}

	for _, member := range decode[client.SetStatus](item.Status).Members {
		if !written[member.Path()] {
			writes = append(writes, Write{Ref: member})
		}
	}

	return writes, nil
}
