package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/cmd/meshctl/internal/impact"
	"github.com/meshd/meshd/cmd/meshctl/traffic"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// IntentionCommand returns the intention command.
func IntentionCommand(a *cli.App) *cobra.Command {
	return cli.Group(&cobra.Command{
		Use: "intention", Short: "Allow or deny calls between services",
		Long: `Intentions control which services can call each other. The most specific intention
for a source and destination applies, and calls that no intention allows are denied.

To copy decisions to the callers in another datacenter, use "meshctl intention align".`,
		Example: `  meshctl intention allow web api
  meshctl intention list --dst api
  meshctl intention check web api GET /v1/jobs`,
	},
		writeIntention(a, &intentionFlags{}, intentions.Allow, "Allow a source to call a destination"),
		writeIntention(a, &intentionFlags{}, intentions.Deny, "Deny calls from a source and close its open connections"),
		listIntentions(a), deleteIntention(a), traffic.CheckCommand(a),
		historyCommand(a), undoCommand(a, client.KindIntention, "intentions", (*client.Client).Undo),
		observeCommand(a), observedCommand(a), enforceCommand(a), suggestCommand(a), planCommand(a), alignCommand(a),
		cli.Reads(&cobra.Command{
			Hidden: true, // the help of list points to it
			Use:    "get SRC DST", Short: "Show an intention", Args: cli.Exactly(2, "a source and a destination"),
			Example: `  meshctl intention get web api -o yaml`,
			RunE: func(cmd *cobra.Command, args []string) error {
				return getFlags{}.get(cmd.Context(), a, client.KindIntention, args)
			},
		}),
	)
}

// intentionFlags holds the flags of allow, deny and observe.
type intentionFlags struct {
	http         []string
	ports        []string
	life         catalog.Duration
	reason       string
	add, replace bool
	observe      bool
	token        tokenFlags
	wait         waiter
}

func writeIntention(a *cli.App, f *intentionFlags, action intentions.Action, short string) *cobra.Command {
	c := &cobra.Command{
		Use: string(action) + " SRC DST", Short: short, Args: cli.Exactly(2, "a source and a destination"),
		Long: short + `.

SRC and DST are SERVICE, NAMESPACE/SERVICE, NAMESPACE/*, or *. SRC can also be
label:NAME for the services with a service label, or a SPIFFE ID for a source in
another trust domain. Only the most specific intention applies, and it denies
anything that it does not allow.

Use --http "METHODS PATH" to match specific HTTP requests. METHODS is a
comma-separated list or *. PATH is /exact, /prefix/*, or ~regular-expression.

If the intention already exists with different settings, the command shows the
difference, changes nothing, and exits with code 7. Use --replace to overwrite it,
or --add to add rules. With --add, the ports, expiry, and reason stay the same
unless you specify new values. If nothing differs, the command prints "unchanged".

To renew an expired intention, repeat the command that created it. Without --for,
it no longer expires.`,
		Example: fmt.Sprintf("  meshctl intention %s web api\n  meshctl intention %s web api --http \"GET,HEAD /v1/*\" --for 2h --reason OPS-77", action, action),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := cli.NotEmpty(cmd, "port", "for"); err != nil && f.observe { // without --observe, only warn: scripts pass empty values
				return err
			}
			return f.write(cmd.Context(), a, action, args[0], args[1])
		},
	}
	c.Flags().StringArrayVar(&f.http, "http", nil, `HTTP rule in the form "METHODS PATH" (repeatable)`)
	c.Flags().StringSliceVar(&f.ports, "port", nil, "destination port name (repeatable; default: all ports); with deny, requires --http")
	cli.DurationVar(c, &f.life, "for", "expire the intention after this duration")
	c.Flags().StringVar(&f.reason, "reason", "", "reason for the intention, shown to other operators")
	c.Flags().BoolVar(&f.add, "add", false, "add the rules to an existing intention: deny rules first, allow rules last")
	c.Flags().BoolVar(&f.replace, "replace", false, "replace an existing intention")
	cli.Exclusive(c, "add", "replace")
	if !f.observe {
		c.Flags().BoolVar(&f.observe, "observe", false, "use observe mode: record what would change, but keep enforcing the current intentions")
	}
	f.token.flags(c)
	f.wait.flags(c)
	return a.Writes(c)
}

func (f *intentionFlags) write(ctx context.Context, a *cli.App, action intentions.Action, source, destination string) error {
	key, err := intentionKey(a, source, destination)
	if err != nil {
		return err
	}
	next, err := f.intention(action, a.Qualify(source), a.Qualify(destination))
	if err != nil {
		return err
	}
	api, err := a.Client()
	if err != nil {
		return err
	}
	ref, revision := client.IntentionRef(key), uint64(0)
	item, err := api.Get(ctx, ref)
	switch {
	case err == nil:
		revision = item.Revision
		old, err := storedIntention(item)
		if err != nil {
			return err
		}
		done, err := f.combine(&next, old)
		if err != nil {
			return err
		}
		if !done && !f.observe && old.Observe != nil {
			a.Note("the observed change is still pending, and will replace this intention when you enforce it")
		}
		if expired(old) && next.Expires == nil {
			a.Note("the intention had expired, and will now have no expiry; use --for and --replace to make it temporary")
		}
		if note := f.expiryNote(old); note != "" && !done {
			a.Note("%s", note)
		}
		if done {
			return f.wait.unchanged(ctx, a, api, keyServices(key), item)
		}
	case client.CodeOf(err) == client.CodePermission: // write access implies read access, so let the write report the missing permission
	case client.CodeOf(err) != client.CodeNotFound:
		return err
	}
	spec, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if !f.observe {
		impact.Warn(ctx, a, api, "", impact.Write{Ref: ref, Spec: spec})
	}
	return f.wait.change(ctx, a, api, keyServices(key), func() (client.Result, error) { return put(ctx, a, api, ref, spec, revision) })
}

// expiryNote explains what --for does to an intention that is in force, where it could be mistaken for a temporary
// change. It returns "" if there is nothing to explain.
func (f *intentionFlags) expiryNote(old intentions.Intention) string {
	_, enforced := old.Enforced()

	switch {
	case f.life == 0 || !enforced || expired(old):
		return ""
	case f.replace:
		return "the previous intention will not be restored when this one expires"
	case len(f.http) > 0 || old.Expires == nil:
		return "the new expiry applies to the whole intention, including what it already allowed or denied"
	default:
		return ""
	}
}

// intention returns the intention that the flags describe.
func (f *intentionFlags) intention(action intentions.Action, source, destination string) (intentions.Intention, error) {
	i := intentions.Intention{Source: source, Destination: destination, Ports: f.ports, Reason: f.reason}
	if f.life < 0 {
		return i, cli.Usage("invalid --for %s: must be a positive duration", f.life.Std())
	}
	if f.life > 0 {
		at := time.Now().Add(f.life.Std()).UTC().Truncate(time.Second)
		i.Expires = &at
	}
	if f.observe {
		i.Mode = intentions.ModeObserve
	}
	token, err := f.token.match()
	if err != nil {
		return i, err
	}
	if len(f.http) == 0 {
		i.Action, i.JWT = action, token
		return i, nil
	}
	for _, text := range f.http {
		rule, err := intentions.ParseHTTPRule(action, text)
		if err != nil {
			return i, cli.Usage("invalid --http: %v", err)
		}
		rule.JWT = token
		i.Rules = append(i.Rules, rule)
	}
	return i, nil
}

// merge combines the intention from the flags with the stored one, and reports whether nothing is left to do. Without --add or
// --replace, it won't modify an existing intention, which the user may not know about.
func (f *intentionFlags) merge(next *intentions.Intention, old intentions.Intention) (done bool, err error) {
	if f.add && f.life > 0 && next.Action == intentions.Allow && old.Action != intentions.Deny && f.ports == nil && next.JWT == nil && !f.observe {
		old.Expires, old.Reason = next.Expires, cmp.Or(next.Reason, old.Reason) // without new rules, --add only moves the expiry
		*next = old
		return false, nil
	}
	asked := *next // what --replace would write
	if !f.replace {
		next.Reason = cmp.Or(next.Reason, old.Reason)
		if !expired(old) {
			next.Expires = cmp.Or(next.Expires, old.Expires)
		}
	}
	if f.add {
		if len(next.Rules) == 0 {
			return false, cli.Usage("--add requires at least one --http rule")
		}
		if len(old.Rules) == 0 {
			return false, cli.Fail(cli.ExitConflict, "cannot add rules to intention %s → %s, which applies %s to every request: use --replace to replace it with rules", old.Source, old.Destination, old.Action)
		}
		if expired(old) && next.Expires == nil {
			return false, cli.Fail(cli.ExitConflict, "intention %s → %s has expired, so added rules would have no effect: use --for to renew all of its rules, or --replace instead of --add", old.Source, old.Destination)
		}
		fresh := slices.DeleteFunc(next.Rules, func(r intentions.Rule) bool {
			return slices.ContainsFunc(old.Rules, func(o intentions.Rule) bool { return reflect.DeepEqual(o, r) })
		})
		if len(fresh) > 0 && fresh[0].Action == intentions.Deny {
			next.Rules = append(fresh, old.Rules...)
		} else {
			next.Rules = append(slices.Clone(old.Rules), fresh...)
		}
		next.JWT = old.JWT
		if f.ports == nil {
			next.Ports = old.Ports
		}
		return equalIntentions(*next, old), nil
	}
	if equalIntentions(*next, old) {
		return true, nil
	}
	renewed := old
	renewed.Expires = next.Expires
	renewed.Reason = next.Reason
	if f.replace || expired(old) && equalIntentions(*next, renewed) {
		return false, nil
	}
	hint := "--replace to replace it"
	if len(next.Rules) > 0 && len(old.Rules) > 0 {
		hint = "--add to add the rules, or --replace to replace it"
	}
	return false, cli.Fail(cli.ExitConflict, "intention %s → %s already exists with different settings; nothing was changed\n  - %s\n  + %s\n  → retry with %s",
		old.Source, old.Destination, describe(old), describe(asked), hint)
}

func expired(i intentions.Intention) bool { return i.Expires != nil && !time.Now().Before(*i.Expires) }

// describe returns a complete one-line description of an intention.
func describe(i intentions.Intention) string {
	text := i.Summary()
	if i.Expires != nil {
		text += ", until " + i.Expires.Local().Format(cli.Clock)
	}
	if i.Reason != "" {
		text += fmt.Sprintf(", reason %q", i.Reason)
	}
	return text
}

// equalIntentions reports whether a and b are equal, ignoring how the source and destination are written.
func equalIntentions(a, b intentions.Intention) bool {
	sameEnd := (a.Expires == nil) == (b.Expires == nil) && (a.Expires == nil || a.Expires.Equal(*b.Expires))
	return a.Action == b.Action && sameEnd && a.Reason == b.Reason && slices.Equal(a.Ports, b.Ports) &&
		a.Mode == b.Mode && reflect.DeepEqual(a.JWT, b.JWT) &&
		slices.EqualFunc(a.Rules, b.Rules, func(x, y intentions.Rule) bool { return reflect.DeepEqual(x, y) })
}

func listIntentions(a *cli.App) *cobra.Command {
	var source, destination string
	c := &cobra.Command{
		Use: "list", Short: "List intentions", Args: cli.Exactly(0, "no arguments (use --src and --dst)"),
		Long: `List intentions, optionally filtered by source or destination. To show a single
intention, use "meshctl intention get SRC DST".`,
		Example: `  meshctl intention list
  meshctl intention list --dst api -o wide`,
		RunE: a.Query(func(ctx context.Context, api *client.Client, _ []string) error {
			list, err := api.List(ctx, client.KindIntention, client.Selection{Namespace: a.CurrentNamespace()})
			if err != nil {
				return err
			}
			matches := func(want, namespace, name string) bool {
				if namespace == intentions.LabelPrefix {
					return want == "" || want == namespace+name
				}
				ns, n, ok := strings.Cut(a.Qualify(want), "/")
				if !ok {
					ns, n = catalog.DefaultNamespace, want
				}
				return want == "" || ns == namespace && n == name
			}
			items := slices.DeleteFunc(list.Items, func(i client.Item) bool {
				if key, _ := intentions.ParseKey(source, "*"); key.SourceTrustDomain != "" || source != "" && len(i.Ref.Parts) > 4 { // the source is in another mesh
					return !matches(destination, i.Ref.Parts[0], i.Ref.Parts[1]) || !slices.Equal(i.Ref.Parts[2:], client.IntentionRef(key).Parts[2:])
				}
				return !matches(destination, i.Ref.Parts[0], i.Ref.Parts[1]) || !matches(source, i.Ref.Parts[2], i.Ref.Parts[3])
			})
			return showItems(a, client.KindIntention, items)
		}),
	}
	c.Flags().StringVar(&source, "src", "", "filter by source")
	c.Flags().StringVar(&destination, "dst", "", "filter by destination")
	return cli.Reads(c)
}

func deleteIntention(a *cli.App) *cobra.Command {
	var w waiter
	c := &cobra.Command{
		Use: "delete SRC DST", Short: "Delete an intention", Args: cli.Exactly(2, "a source and a destination"),
		Long: `Delete an intention. The next most specific intention then applies. If there is
none, calls are denied.`,
		Example: `  meshctl intention delete web api --wait`,
		RunE: func(cmd *cobra.Command, args []string) error {
			key, err := intentionKey(a, args[0], args[1])
			if err != nil {
				return err
			}
			return remove(cmd.Context(), a, client.IntentionRef(key), keyServices(key), w)
		},
	}
	w.flags(c)
	return a.Writes(c)
}

// tokenFlags describe a condition on the end user's JWT.
type tokenFlags struct {
	provider          string
	audiences, claims []string
	given             func(flag string) bool
}

func (f *tokenFlags) flags(c *cobra.Command) {
	c.Flags().StringVar(&f.provider, "jwt", "", "require an end-user JWT from this jwt_provider; with --http, only for those rules")
	c.Flags().StringArrayVar(&f.audiences, "audience", nil, "accepted JWT audience (repeatable)")
	c.Flags().StringArrayVar(&f.claims, "claim", nil, "required JWT claim, as NAME=VALUE (repeatable)")
	f.given = c.Flags().Changed
}

// match returns the JWT condition, or nil if no JWT flag is set. An empty --jwt "$PROVIDER" must not allow everyone.
func (f *tokenFlags) match() (*intentions.JWTMatch, error) {
	if !slices.ContainsFunc([]string{"jwt", "audience", "claim"}, f.given) {
		return nil, nil
	}
	if f.provider == "" || len(f.audiences) == 0 {
		return nil, cli.Usage("a JWT requirement needs both --jwt PROVIDER and --audience AUDIENCE")
	}
	m := &intentions.JWTMatch{Provider: f.provider, Audiences: f.audiences}
	for _, text := range f.claims {
		name, value, _ := strings.Cut(text, "=")
		if name == "" || value == "" {
			return nil, cli.Usage("invalid --claim %q: expected NAME=VALUE, such as groups=ops", text)
		}
		m.Claims = append(m.Claims, intentions.ClaimMatch{Name: name, Exact: value})
	}
	return m, nil
}
