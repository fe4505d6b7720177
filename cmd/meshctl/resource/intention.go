package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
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
	// skipWait is set for --wait=false, which a deny doesn't default to.
	skipWait bool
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

` + actionHelp(action) + `

To renew an expired intention, repeat the command that created it. Without --for,
it no longer expires.`,
		Example: fmt.Sprintf("  meshctl intention %s web api\n  meshctl intention %s web api --http \"GET,HEAD /v1/*\" --for 2h --reason OPS-77", action, action),
		RunE: func(cmd *cobra.Command, args []string) error {
			if action == intentions.Deny && !f.observe && !f.wait.on {
				f.skipWait = cmd.Flags().Changed("wait")
				if !cmd.Flags().Changed("timeout") {
					f.wait.limit = confirmTime
				}
			}
			return f.write(cmd.Context(), a, action, args[0], args[1])
		},
	}
	c.Flags().StringArrayVar(&f.http, "http", nil, `HTTP rule in the form "METHODS PATH" (repeatable)`)
	c.Flags().StringSliceVar(&f.ports, "port", nil, "destination port name (repeatable; default: all ports); with deny, requires --http")
	cli.DurationVar(c, &f.life, "for", "make the change temporary, for this duration")
	c.Flags().StringVar(&f.reason, "reason", "", "reason for the intention, shown to other operators")
	c.Flags().BoolVar(&f.add, "add", false, "add the rules to an existing intention: deny rules first, allow rules last")
	c.Flags().BoolVar(&f.replace, "replace", false, "replace an existing intention")
	cli.Exclusive(c, "add", "replace")
	if !f.observe {
		c.Flags().BoolVar(&f.observe, "observe", false, "use observe mode: record what would change, but keep enforcing the current intentions")
	}
	f.token.flags(c)
	f.wait.flags(c)
	if action == intentions.Deny {
		c.Flags().Lookup("wait").Usage = "wait up to --timeout instead of 5s, and fail if another intention still admits SRC; set to false to skip waiting"
	}
	return a.Writes(c)
}

// actionHelp returns the part of the help that differs between allow and deny.
func actionHelp(action intentions.Action) string {
	if action == intentions.Allow {
		return `With --for, access that the command adds is temporary: when it expires, what applied
before applies again. If the command adds no access, --for sets the time at which
the existing access ends. To move that time, use --add --for without rules.`
	}

	return `The command stores the deny, and then waits up to 5 seconds for the hosts that
enforce it. It exits with code 8 if any of them has not confirmed. If SRC is a
single service, it also lists the intentions that still admit that service, and
with --wait, exits with code 3 if there are any.

When a deny with --for expires, the access that it replaced is not restored.`
}

func (f *intentionFlags) write(ctx context.Context, a *cli.App, action intentions.Action, source, destination string) error {
	key, err := intentionKey(a, source, destination)
	if err != nil {
		return err
	}
	asked, err := f.intention(action, a.Qualify(source), a.Qualify(destination))
	if err != nil {
		return err
	}
	api, err := a.Client()
	if err != nil {
		return err
	}

	ref := client.IntentionRef(key)
	planned := plannedIntention{next: asked}

	item, err := api.Get(ctx, ref)
	switch {
	case err == nil:
		old, err := storedIntention(item)
		if err != nil {
			return err
		}
		if planned, err = f.plan(asked, old, func() bool { return broaderMayAllow(ctx, api, key) }); err != nil {
			return err
		}
	case client.CodeOf(err) == client.CodePermission: // write access implies read access, so let the write report the missing permission
	case client.CodeOf(err) != client.CodeNotFound:
		return err
	}

	if !f.observe {
		if err := checkEffective(asked, planned.next); err != nil {
			return err
		}
	}

	spec, notes := item.Spec, planned.notes
	if !planned.unchanged {
		if spec, err = json.Marshal(planned.next); err != nil {
			return err
		}
	}
	store := func() (client.Result, error) {
		result, err := put(ctx, a, api, ref, spec, item.Revision)
		return result, explainTemporary(err)
	}

	if action == intentions.Deny && !f.observe { // even an unchanged deny is checked, because the command may be a retry
		check := denyCheck{app: a, api: api, key: key, byRules: len(f.http) > 0, notes: notes, wait: f.wait, skipWait: f.skipWait}
		return cmp.Or(check.run(ctx, store), planned.shortfall)
	}

	for _, note := range notes {
		a.Note("%s", note)
	}
	if planned.unchanged {
		return f.wait.unchanged(ctx, a, api, keyServices(key), item)
	}

	return f.wait.change(ctx, a, api, keyServices(key), store)
}

// explainTemporary replaces an error about the temporary field, which the user never typed, and a 0.7.0 server doesn't know.
//
// Only for 0.7.0: the next release can drop this.
func explainTemporary(err error) error {
	rejected, ok := errors.AsType[*client.Error](err)
	if !ok || len(rejected.Fields) != 1 || rejected.Fields[0].Field != "temporary" {
		return err
	}

	return cli.Fail(cli.ExitConflict, "cannot store temporary access for this intention, because the server rejected it (%s); nothing was changed\n"+
		"  → if the server runs version 0.7.0, upgrade it first", rejected.Fields[0].Problem)
}

// A plannedIntention is the result of applying a command to the stored intention.
type plannedIntention struct {
	next      intentions.Intention
	unchanged bool
	notes     []string
	// shortfall is returned once next is stored, if that does less than the command asked for.
	shortfall error
}

// plan applies the intention that the flags describe to the stored one. For uncovers, see edit.
func (f *intentionFlags) plan(asked, old intentions.Intention, uncovers func() bool) (plannedIntention, error) {
	p := plannedIntention{next: asked}
	enforced, inForce := old.Enforced()

	var err error
	if inForce && !f.observe && !expired(old) {
		e := newEdit(f, asked, enforced, uncovers)
		p.next, err = e.apply()
		p.unchanged, p.notes, p.shortfall = equalIntentions(p.next, e.stored), e.notes, e.shortfall
		p.next.Observe = old.Observe
	} else {
		p.unchanged, err = f.combine(&p.next, old)
	}

	if !p.unchanged && !f.observe && old.Observe != nil {
		p.notes = append(p.notes, "the observed change is still pending, and will replace this intention when you enforce it")
	}
	if expired(old) && p.next.Expires == nil {
		p.notes = append(p.notes, "the intention had expired, and will now have no expiry; use --for and --replace to make it temporary")
	}

	return p, err
}

// checkEffective rejects the rules of a command that would leave open what they are meant to restrict.
func checkEffective(asked, next intentions.Intention) error {
	for _, rule := range asked.Rules {
		if below, ok := strings.CutSuffix(rule.PathRegex, "/*"); ok && rule.Action == intentions.Deny {
			return cli.Usage("invalid --http: in a regular expression, \"/*\" matches only slashes, so the paths below %s would not be denied: use \"/.*\"", below)
		}
	}

	if open, ok := next.At(time.Now()).Bypass(asked.Rules); ok {
		return cli.Fail(cli.ExitConflict, "the JWT requirement would have no effect, because the rule %q allows the same requests without a token; "+
			"nothing was changed\n  → use --replace instead of --add", open)
	}

	return nil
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

// merge combines the intention from the flags with one that is observed or has expired, and reports whether nothing is left to do.
// Without --add or --replace, it won't modify an existing intention, which the user may not know about.
func (f *intentionFlags) merge(next *intentions.Intention, old intentions.Intention) (done bool, err error) {
	old.Temporary = nil // it has expired too, or belongs to the enforced intention

	if f.add && f.life > 0 && next.AllowsAll() && old.Action != intentions.Deny && !f.observe {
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
		switch {
		case len(next.Rules) == 0:
			return false, cli.Usage("--add requires at least one --http rule")
		case len(old.Rules) == 0:
			return false, cannotAddRules(old)
		case expired(old) && asked.DeniesAll():
			return false, cli.Fail(cli.ExitConflict, "intention %s → %s has expired, and adding a deny rule must not renew its allow rules: use --replace instead of --add", old.Source, old.Destination)
		case expired(old) && next.Expires == nil:
			return false, cli.Fail(cli.ExitConflict, "intention %s → %s has expired, so added rules would have no effect: use --for to renew all of its rules, or --replace instead of --add", old.Source, old.Destination)
		}
		added := withRules(old, asked)
		next.Rules, next.Ports, next.JWT = added.Rules, added.Ports, added.JWT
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
	return false, conflict(old, asked)
}

func cannotAddRules(old intentions.Intention) error {
	return cli.Fail(cli.ExitConflict, "cannot add rules to intention %s → %s, which applies %s to every request: use --replace to replace it with rules", old.Source, old.Destination, old.Action)
}

func conflict(old, asked intentions.Intention) error {
	hint := "--replace to replace it"
	if len(asked.Rules) > 0 && len(old.At(time.Now()).Rules) > 0 {
		hint = "--add to add the rules, or --replace to replace it"
	}
	return cli.Fail(cli.ExitConflict, "intention %s → %s already exists with different settings; nothing was changed\n  - %s\n  + %s\n  → retry with %s",
		old.Source, old.Destination, describe(old), describe(asked), hint)
}

func expired(i intentions.Intention) bool { return i.Expired(time.Now()) }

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
		a.Mode == b.Mode && reflect.DeepEqual(a.JWT, b.JWT) && reflect.DeepEqual(a.Temporary, b.Temporary) &&
		slices.EqualFunc(a.Rules, b.Rules, func(x, y intentions.Rule) bool { return reflect.DeepEqual(x, y) })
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
