package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
)

// An Effect says whether a command changes anything. A test requires every runnable command to declare one.
type Effect string

// The effects of commands.
const (
	EffectNone  Effect = "group" // only lists its subcommands; see Group
	EffectRead  Effect = "read"
	EffectWrite Effect = "write"
)

const effectKey = "effect"

// EffectOf returns the effect that c declared, or "" if it declared none.
func EffectOf(c *cobra.Command) Effect { return Effect(c.Annotations[effectKey]) }

func declare(c *cobra.Command, effect Effect) *cobra.Command {
	if c.Annotations == nil {
		c.Annotations = map[string]string{}
	}
	c.Annotations[effectKey] = string(effect)
	return c
}

// Reads declares that c changes nothing, and returns c. Saving a command's output to a file that the user named counts as reading.
func Reads(c *cobra.Command) *cobra.Command { return declare(c, EffectRead) }

// Writes declares that c changes the mesh, a host or meshctl's own configuration, and returns c. It adds --dry-run, which sets
// App.DryRun, so c must not define that flag itself.
//
// The servers decide a dry run with the code of the real write. If the request has a DryRun field (apply, delete, undo, enforce), set it
// to App.DryRun. Send any other write as usual, because Intercept redirects it to its dry-run route:
//
//	result, err := api.Drain(ctx, ref, req)
//	if a.DryRun {
//		return a.FinishDryRun(err, cli.Change{Kind: "node", Name: name, Change: "drained"})
//	}
//
// A write to an agent fails during a dry run, before it is sent. Local files aren't covered.
func (a *App) Writes(c *cobra.Command) *cobra.Command {
	c.Flags().BoolVar(&a.DryRun, "dry-run", false, "show what would happen without changing anything")
	return declare(c, EffectWrite)
}

// A Change is something that a command would do without --dry-run. Its JSON is compatible with client.Change.
type Change struct {
	Kind string `json:"kind"`
	Name string `json:"name"`
	// Change is a past participle, such as "created", "deleted" or "restarted".
	Change string `json:"change"`
	// Detail optionally describes the consequences.
	Detail string `json:"detail,omitempty"`
	// Content is what a file would contain. Only JSON and YAML output include it.
	Content string `json:"content,omitempty"`
}

// ShowDryRun prints the result of a dry run in the format of -o. The text matches the API's own dry runs: "node vm-a: drained (dry run)".
func (a *App) ShowDryRun(changes ...Change) error { return a.showDryRun("", changes) }

func (a *App) showDryRun(verdict string, changes []Change) error {
	if err := a.CheckFormat(); err != nil {
		return err
	}
	t := Table{Columns: []string{"KIND", "NAME", "CHANGE", "DETAIL"}}
	var text strings.Builder
	for _, c := range changes {
		t.Add(c.Kind+"/"+c.Name, c.Kind, c.Name, c.Change, c.Detail)
		terminal.Fprintf(&text, "%s: %s (dry run)\n", strings.TrimSpace(c.Kind+" "+c.Name), a.PaintState(c.Change))
		if c.Detail != "" {
			terminal.Fprintf(&text, "  %s\n", c.Detail)
		}
	}
	if len(changes) == 0 {
		text.WriteString("No changes (dry run)\n")
	}
	return a.ShowText(text.String(), t, struct {
		Changes []Change `json:"changes"`
		DryRun  bool     `json:"dry_run"`
		Verdict string   `json:"verdict,omitempty"`
	}{append([]Change{}, changes...), true, verdict})
}

// Require returns an error with ExitPermission unless the caller's token has a permission. It takes the arguments of meshctl can-i.
func Require(ctx context.Context, api *client.Client, permission client.CanRequest) error {
	can, err := api.Can(ctx, permission)
	if err != nil || can.Allowed {
		return err
	}
	return Fail(ExitPermission, "permission denied: %s", can.Text)
}

// WriteTo returns the permission to change a resource that has no namespace.
func WriteTo(kind acl.Resource, name string) client.CanRequest {
	return client.CanRequest{Verb: catalog.VerbWrite, Kind: string(kind), Name: name}
}

// FinishDryRun returns the error from a write's dry run, or prints the changes.
func (a *App) FinishDryRun(err error, changes ...Change) error {
	switch {
	case err == nil:
		return a.ShowDryRun(changes...)
	case hasCode(err, client.CodeUnknown):
		return Fail(ExitUnreachable, "the server did not complete the dry run; nothing was changed")
	default:
		return err
	}
}

// ShowUnverifiedDryRun is ShowDryRun for changes that depend on something that the dry run couldn't check, which reason describes.
func ShowUnverifiedDryRun(a *App, reason string, changes ...Change) error {
	a.Note("? %s", reason)

	return a.showDryRun(client.VerdictNoEvidence, changes)
}

// UnlessDenied drops a permission error from a read that only the dry run needs.
func UnlessDenied(err error) error {
	if client.CodeOf(err) == client.CodePermission {
		return nil
	}
	return err
}

// Intercept returns the context for running a command. Requests made with it show progress, return the effect of a write, and can't
// write during a dry run.
func (a *App) Intercept(ctx context.Context) context.Context {
	return intercept.With(client.WithEffect(ctx), func(req *http.Request) (func(), error) {
		if a.DryRun && !readOnly(req) {
			if req.URL.Host == agentHost {
				return nil, fmt.Errorf("blocked %s %s during a dry run; nothing was changed, but this is a bug in meshctl", req.Method, req.URL.Path)
			}

			req.URL.Path, req.URL.RawPath = intercept.DryRunPath(req.URL.Path), intercept.DryRunPath(req.URL.EscapedPath())
		}
		if req.URL.Host == agentHost {
			return a.console.begin(&step{label: "Waiting for the agent"}), nil
		}
		return a.console.begin(&step{label: "Waiting for the servers"}), nil
	})
}

// readOnly reports whether a request is known to change nothing.
func readOnly(req *http.Request) bool {
	switch req.Method + " " + req.URL.Path {
	case "POST /v1/can-i", "POST /v1/explain", "POST /v1/intentions/check", "POST /v1/intentions/plan", "POST /v1/adoptions/test",
		"POST /v1/preview":
		return true
	case "POST /v1/apply", "POST /v1/delete", "POST /v1/intentions/undo", "POST /v1/routes/undo", "POST /v1/intentions/enforce",
		"POST /v1/intentions/align":
		if req.GetBody == nil {
			return false
		}
		var fields struct {
			DryRun bool `json:"dry_run"`
		}
		body, err := req.GetBody()
		return err == nil && json.NewDecoder(body).Decode(&fields) == nil && fields.DryRun
	case "POST /v1/snapshot/restore":
		return req.URL.Query().Get("dry_run") == "true"
	default:
		return req.Method == http.MethodGet
	}
}

// CheckDirectory fails with an exit code unless the directory that would contain a file exists.
func CheckDirectory(file string, code int) error {
	if info, err := os.Stat(filepath.Dir(file)); err != nil || !info.IsDir() {
		return Fail(code, "cannot write %s: directory %s does not exist", file, filepath.Dir(file))
	}

	return nil
}
