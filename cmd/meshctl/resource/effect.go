package resource

import (
	"context"
	"errors"
	"slices"

	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/server/client"
)

// maxWarnings limits the callers that a real write names. A dry run prints all of them.
const maxWarnings = 20

// showEffect prints what a write does to live calls. Only a dry run also says who gains access.
func showEffect(a *cli.App, result client.Result) {
	if result.Effect == nil {
		if slices.ContainsFunc(result.Changes, func(c client.Change) bool { return c.Change != client.ChangeUnchanged }) {
			a.Note("warning: %v", client.ErrNoPreview)
		}
		return
	}

	effect := *result.Effect
	if !result.DryRun {
		effect.Findings = slices.DeleteFunc(slices.Clone(effect.Findings), func(f client.Finding) bool { return f.Type == client.FindingGain })

		more := max(len(effect.Findings)-maxWarnings, 0)
		effect.Findings, effect.Omitted = effect.Findings[:len(effect.Findings)-more], effect.Omitted+more
	}

	for _, warning := range effect.Warnings() {
		a.Note("warning: %s", warning)
	}
	for _, gain := range effect.Gains() {
		a.Note("%s", gain)
	}
}

// previewIfDenied prints the effect of a change whose dry run failed with err because the token can't write. It returns err, so the
// command still predicts the real one's exit code.
func previewIfDenied(ctx context.Context, a *cli.App, api *client.Client, err error, req client.PreviewRequest) error {
	if client.CodeOf(err) != client.CodePermission {
		return err
	}

	switch effect, previewErr := api.Preview(ctx, req); {
	case previewErr == nil:
		showEffect(a, client.Result{DryRun: true, Effect: &effect})
	case errors.Is(previewErr, client.ErrNoPreview):
		a.Note("warning: %v", previewErr)
	case client.CodeOf(previewErr) != client.CodePermission: // otherwise, err already says that the token lacks access
		a.Note("warning: no preview of this change's effect on live calls: %v", previewErr)
	}

	return err
}

// sendApply calls Apply, and sendDelete calls DeleteAll. Their dry runs show the effect even to a read-only token.
func sendApply(ctx context.Context, a *cli.App, api *client.Client, req client.ApplyRequest) (client.Result, error) {
	result, err := api.Apply(ctx, req)
	if req.DryRun {
		err = previewIfDenied(ctx, a, api, err, client.PreviewRequest{Resources: req.Resources, Set: req.Set, Prune: req.Prune})
	}

	return result, err
}

func sendDelete(ctx context.Context, a *cli.App, api *client.Client, req client.DeleteRequest) (client.Result, error) {
	result, err := api.DeleteAll(ctx, req)
	if req.DryRun {
		err = previewIfDenied(ctx, a, api, err, client.PreviewRequest{Delete: req.Resources, Prune: req.Prune})
	}

	return result, err
}
