package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"reflect"
	"slices"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
)

// An edit applies an allow or a deny command to a stored intention that is enforced and hasn't expired.
//
// Its methods keep one promise: when something expires, the source has no more access than it had before the command.
type edit struct {
	flags *intentionFlags
	// asked is the intention that the flags describe.
	asked intentions.Intention
	// stored has no temporary access that has expired. lapsed holds those entries.
	stored intentions.Intention
	lapsed []intentions.Temporary
	now    time.Time
	// uncovers reports whether a less specific intention might allow calls once this one has expired.
	uncovers func() bool

	// notes and shortfall are those of a plannedIntention.
	notes     []string
	shortfall error
}

func newEdit(f *intentionFlags, asked, stored intentions.Intention, uncovers func() bool) *edit {
	e := &edit{flags: f, asked: asked, now: time.Now(), uncovers: uncovers}

	all := stored.Temporary
	stored.Temporary = nil
	for _, t := range all {
		if e.now.Before(t.Expires) {
			stored.Temporary = append(stored.Temporary, t)
		} else {
			e.lapsed = append(e.lapsed, t)
		}
	}
	e.stored = stored

	return e
}

func (e *edit) note(text string) { e.notes = append(e.notes, text) }

// own returns the stored intention without its temporary access.
func (e *edit) own() intentions.Intention {
	own := e.stored
	own.Temporary = nil

	return own
}

// apply returns the intention to store.
func (e *edit) apply() (intentions.Intention, error) {
	denies := e.asked.DeniesAll()

	switch {
	case e.flags.replace && denies:
		return e.replaceWithDeny(), nil
	case e.flags.replace:
		return e.replaceWithAllow(), nil
	case !e.flags.add:
		return e.repeat()
	case e.asked.Expires != nil && e.asked.AllowsAll():
		return e.moveExpiry()
	case len(e.asked.Rules) == 0:
		return e.stored, cli.Usage("--add requires at least one --http rule")
	case !slices.ContainsFunc(e.stored.Phases(), func(i intentions.Intention) bool { return len(i.Rules) > 0 }):
		return e.stored, cannotAddRules(e.stored.At(e.now))
	case denies:
		return e.addDenyRules()
	case e.asked.Expires != nil:
		return e.addTemporaryRules()
	default:
		return e.addAllowRules()
	}
}

// repeat handles a command without --add or --replace, which must not modify an intention that the user may not know about.
func (e *edit) repeat() (intentions.Intention, error) {
	current, next := e.stored.At(e.now), e.asked
	next.Reason = cmp.Or(next.Reason, current.Reason)
	next.Expires = cmp.Or(next.Expires, current.Expires)

	if !equalIntentions(next, current) {
		return e.stored, conflict(e.stored, e.asked)
	}
	if e.asked.DeniesAll() && e.asked.Expires == nil && current.Expires != nil {
		e.note("the deny was temporary, and will now have no expiry")
		next.Expires = nil

		return next, nil
	}

	return e.stored, nil
}

// replaceWithDeny never restores an allow when the deny expires. Nor does it let the deny expire while the restrictions that it replaces
// would still have kept the source from a broader allow.
func (e *edit) replaceWithDeny() intentions.Intention {
	next, own := e.asked, e.own()
	movesExpiry := own.DeniesAll() && own.Expires != nil

	if next.Expires != nil && !movesExpiry && e.shields(*next.Expires) {
		next.Expires = own.Expires
		e.note("warning: --for is ignored, because once the deny expired, a broader intention could allow calls that were denied before")
	} else if next.Expires != nil && !own.DeniesAll() {
		e.note("the access that this deny replaces will not be restored when it expires")
	}

	return next
}

// shields reports whether, at a time, the stored intention's own settings would deny calls that a broader intention might allow.
func (e *edit) shields(at time.Time) bool {
	own := e.own()
	return !own.AllowsAll() && !own.Expired(at) && e.uncovers()
}

func (e *edit) replaceWithAllow() intentions.Intention {
	own := e.own()

	switch {
	case e.asked.Expires == nil || own.Expired(*e.asked.Expires):
		return e.asked
	case e.asked.Widens(own):
		own.Temporary = []intentions.Temporary{e.asked.AsTemporary(*e.asked.Expires)}
		return own
	default:
		return e.endAccess(e.asked)
	}
}

// endAccess returns an intention whose access ends when next expires, instead of giving way to a broader allow.
func (e *edit) endAccess(next intentions.Intention) intentions.Intention {
	if e.stored.Expires == nil {
		e.note("this grants no new access, so it sets an expiry for the whole intention, including what it already allowed")
	}
	if !e.shields(*next.Expires) {
		return next
	}

	return intentions.Intention{
		Source: next.Source, Destination: next.Destination, Action: intentions.Deny, Expires: e.stored.Expires, Reason: next.Reason,
		Temporary: []intentions.Temporary{next.AsTemporary(*next.Expires)},
	}
}

// moveExpiry handles --add --for without new rules: it extends or shortens whatever applies now.
func (e *edit) moveExpiry() (intentions.Intention, error) {
	next, own := e.stored.At(e.now), e.own()

	switch temporary := len(e.stored.Temporary) > 0; {
	case !temporary && len(e.lapsed) > 0:
		if !own.DeniesAll() { // it could mean renewing that access, or ending the rest
			return e.stored, cli.Fail(cli.ExitConflict, "the temporary access of intention %s → %s has expired; nothing was changed\n"+
				"  → to grant it again, use --replace, or specify its rules with --http", own.Source, own.Destination)
		}
		next = intentions.Intention{Source: own.Source, Destination: own.Destination, Temporary: e.lapsed[len(e.lapsed)-1:]}.Phases()[0]
	case !temporary && own.DeniesAll():
		return e.stored, cli.Usage("--add requires at least one --http rule")
	case !temporary:
		next.Expires, next.Reason = e.asked.Expires, cmp.Or(e.asked.Reason, next.Reason)
		return e.endAccess(next), nil
	}

	next.Reason = cmp.Or(e.asked.Reason, next.Reason)
	own.Temporary = []intentions.Temporary{next.AsTemporary(*e.asked.Expires)}

	return own, nil
}

// addAllowRules adds rules that have no expiry of their own to each phase that has rules.
func (e *edit) addAllowRules() (intentions.Intention, error) {
	if current := e.stored.At(e.now); len(current.Rules) == 0 {
		return e.stored, cannotAddRules(current)
	}

	phases := e.stored.Phases()
	for n, phase := range phases {
		if len(phase.Rules) > 0 {
			phases[n] = withRules(phase, e.asked)
		}
	}

	return joinPhases(phases), nil
}

// addTemporaryRules adds allow rules until their expiry, and leaves the expiry of everything else as it is.
func (e *edit) addTemporaryRules() (intentions.Intention, error) {
	current, until := e.stored.At(e.now), *e.asked.Expires
	if len(current.Rules) == 0 {
		return e.stored, cannotAddRules(current)
	}

	added := withRules(current, e.asked)
	isNew := len(added.Rules) > len(current.Rules) || added.Widens(current)
	extends := len(e.stored.Temporary) > 0 && until.After(*current.Expires)

	switch {
	case isNew || extends:
	case len(e.stored.Temporary) > 0:
		return e.moveExpiry()
	default:
		added.Expires = &until
		return e.endAccess(added), nil
	}

	// Once nothing else is allowed, the rules stand alone, under the conditions that apply now.
	alone := withRules(intentions.Intention{Ports: current.Ports, JWT: current.JWT}, e.asked)

	next := e.own()
	covered := e.now // the time up to which next has temporary access
	grant := func(i intentions.Intention, end time.Time) {
		if end.After(covered) {
			next.Temporary, covered = append(next.Temporary, i.AsTemporary(end)), end
		}
	}

	for _, phase := range e.stored.Phases() {
		end := until
		if phase.Expired(until) {
			end = *phase.Expires
		}

		switch phase.Action {
		case intentions.Deny:
			grant(alone, end)
		case intentions.Allow:
			grant(phase, end)
		default:
			grant(withRules(phase, e.asked), end)
		}
	}
	grant(alone, until)

	for _, t := range e.stored.Temporary {
		if t.Expires.After(until) {
			next.Temporary = append(next.Temporary, t)
		}
	}
	next.Temporary = mergeAdjacent(next.Temporary)

	return next, nil
}

// mergeAdjacent drops each entry that the next one merely continues.
func mergeAdjacent(all []intentions.Temporary) []intentions.Temporary {
	var merged []intentions.Temporary

	for _, t := range all {
		if n := len(merged) - 1; n >= 0 {
			previous := merged[n]
			previous.Expires, previous.Reason = t.Expires, t.Reason
			if reflect.DeepEqual(previous, t) {
				merged = merged[:n]
			}
		}
		merged = append(merged, t)
	}

	return merged
}

// addDenyRules adds deny rules to every phase, so that the end of temporary access doesn't undo them.
func (e *edit) addDenyRules() (intentions.Intention, error) {
	phases := e.stored.Phases()

	for n, phase := range phases {
		switch phase.Action {
		case intentions.Deny:
			continue
		case intentions.Allow:
			phase.Action, phase.Rules = "", []intentions.Rule{{Action: intentions.Allow}}
		}

		phases[n] = withRules(phase, e.asked)
		if phases[n].Widens(phase) {
			return e.stored, cli.Usage("--port would also open those ports to the intention's allow rules: omit it to deny the requests on every port")
		}
	}

	next := joinPhases(phases)
	end := next.End()

	if e.asked.Expires != nil {
		e.note("warning: --for is ignored, because a deny rule lasts as long as its intention")
	}
	if end != nil && (e.asked.Expires == nil || end.Before(*e.asked.Expires)) && e.uncovers() {
		e.shortfall = cli.Fail(cli.ExitDenied, "the deny rule is stored, but it expires with its intention at %s, and a broader intention could then allow "+
			"these requests\n  → to keep denying them, write the intention again with --replace", end.Local().Format(cli.Clock))
	}

	return next, nil
}

// withRules returns i with the rules of asked: deny rules first, allow rules last. It also takes the ports and the reason, if they are set.
func withRules(i, asked intentions.Intention) intentions.Intention {
	in := func(rules []intentions.Rule) func(intentions.Rule) bool {
		return func(r intentions.Rule) bool {
			return slices.ContainsFunc(rules, func(other intentions.Rule) bool { return reflect.DeepEqual(r, other) })
		}
	}

	if asked.DeniesAll() {
		// A deny rule that is already there has no effect if an allow rule comes first, so it moves to the front.
		leading := i.Rules
		if n := slices.IndexFunc(i.Rules, func(r intentions.Rule) bool { return r.Action == intentions.Allow }); n >= 0 {
			leading = i.Rules[:n]
		}

		fresh := slices.DeleteFunc(slices.Clone(asked.Rules), in(leading))
		i.Rules = slices.Concat(fresh, slices.DeleteFunc(slices.Clone(i.Rules), in(fresh)))
	} else {
		i.Rules = slices.Concat(i.Rules, slices.DeleteFunc(slices.Clone(asked.Rules), in(i.Rules)))
	}

	if asked.Ports != nil {
		i.Ports = asked.Ports
	}
	i.Reason = cmp.Or(asked.Reason, i.Reason)

	return i
}

// joinPhases is the inverse of Intention.Phases.
func joinPhases(phases []intentions.Intention) intentions.Intention {
	joined := phases[len(phases)-1]
	for _, phase := range phases[:len(phases)-1] {
		joined.Temporary = append(joined.Temporary, phase.AsTemporary(*phase.Expires))
	}

	return joined
}

// broaderMayAllow reports whether an intention that key takes precedence over might allow some of its calls. It assumes so if it can't tell.
func broaderMayAllow(ctx context.Context, api *client.Client, key intentions.Key) bool {
	everything, _ := intentions.ParseKey("*", "*")
	if _, err := api.Get(ctx, client.IntentionRef(everything)); err != nil && client.CodeOf(err) != client.CodeNotFound {
		return true // the list would omit the intentions that this token can't read
	}

	covering, err := cli.IntentionsCovering(ctx, api, catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination})
	if err != nil {
		return true
	}

	return slices.ContainsFunc(covering, func(item client.Item) bool {
		var i intentions.Intention
		if json.Unmarshal(item.Spec, &i) != nil {
			return true
		}

		other, _ := i.Key()
		if other == key || other.Rank() > key.Rank() || i.Mode == intentions.ModeObserve || i.DeniesAll() && len(i.Temporary) == 0 {
			return false
		}
		if other.Peer() == "" && other.SourceTrustDomain != "" || key.Peer() == "" && key.SourceTrustDomain != "" {
			other.SourceTrustDomain = key.SourceTrustDomain // a SPIFFE ID may be another name for a peer mesh, or for this one
		}

		return intentions.Facts{}.Overlap(key, other)
	})
}
