package explain

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// advice suggests how to allow a denied request without allowing anything else.
func (q *Question) advice(access client.Access, changed change) []string {
	if h := q.HTTP; h != nil && h.Method != strings.ToUpper(h.Method) {
		command := shell.Command("meshctl explain %s %s %s %s", q.source(), q.Destination.Short(), strings.ToUpper(h.Method), q.Path)
		return []string{command + " # methods are case-sensitive"}
	}
	if byToken(access.Reason) {
		return q.tokenAdvice(access.Reason)
	}
	if source, destination, ok := strings.Cut(access.Observed.Intention, " → "); ok {
		return []string{shell.Command("meshctl intention enforce %s %s", source, destination)}
	}
	if access.Reason == string(intentions.ReasonNotHTTP) {
		return []string{fmt.Sprintf("set the protocol of the %s port to http, which the intention's rules require", q.Destination.Short())}
	}
	var next []string
	if changed.undo > 0 {
		next = append(next, shell.Command("meshctl intention undo %s", strconv.FormatUint(changed.undo, 10)))
	}
	if _, ok := called(q.State, q.Destination); !ok {
		return next
	}
	if text := q.allowCommand(access); text != "" {
		next = append(next, text)
	}
	return next
}

// allowCommand returns the command that would allow exactly this request, given the deciding intention. If there is no such command, it
// describes how to edit that intention manually.
func (q *Question) allowCommand(access client.Access) string {
	source, destination := q.source(), q.Destination.Short()
	want := intentions.Intention{Source: source, Destination: destination, Action: intentions.Allow, Ports: q.portOfSeveral()}
	cmd := shell.Command("meshctl intention allow %s %s", source, destination)
	if q.HTTP != nil {
		rule, ok := intentions.RuleFor(q.HTTP)
		if !ok {
			return fmt.Sprintf("add a path_prefix rule to intention %s → %s: no other kind of rule can match this path", source, destination)
		}
		want.Action, want.Rules = "", []intentions.Rule{rule}
		cmd += client.HTTPFlag(rule)
	}
	key, err := want.Key()
	if err != nil {
		return ""
	}
	key = key.In(q.TrustDomain)
	var old intentions.Intention
	if rec, ok := state.Intentions.Get(q.State, key); ok {
		if old = rec.Value.At(q.Now); rec.Err != nil {
			return ""
		}
		byHand := fmt.Sprintf("edit intention %s manually (%s)", key, shell.Command("meshctl intention get %s %s", source, destination))
		switch {
		case old.Mode == intentions.ModeObserve:
			return byHand + ": it is in observe mode"
		case len(rec.Value.Temporary) > 0 && len(old.Rules) == 0 && conditional(rec.Value):
			return byHand + ": replacing it would discard what applies after its temporary access"
		case q.expired(old) && conditional(old):
			return cmp.Or(q.renewal(key, old), byHand+": it has expired, and its conditions would not allow this request")
		case access.Reason == string(intentions.ReasonRule) && len(old.Rules) > 0:
			return fmt.Sprintf("%s: rule %d denies the request, so an allow rule must come before it", byHand, access.Rule+1)
		case access.Reason == string(intentions.ReasonPort) && len(old.Ports) > 0:
			return fmt.Sprintf("%s: it covers only port %s", byHand, strings.Join(old.Ports, ", "))
		case len(want.Rules) > 0 && len(old.Rules) > 0:
			cmd += " --add"
			want.Rules, want.Ports = append(slices.Clone(old.Rules), want.Rules...), old.Ports
		case len(old.Rules) > 0:
			return byHand + ": replacing it would discard its rules"
		default:
			cmd += " --replace"
		}
	} else if wider := (intentions.Intention{}); access.Intention != nil && json.Unmarshal(access.Intention.Spec, &wider) == nil && q.hides(wider.At(q.Now)) != "" {
		return "edit intention " + access.Intention.Name + " manually: a separate intention for these two services would " + q.hides(wider.At(q.Now))
	}
	if len(old.Rules) == 0 && len(want.Ports) > 0 {
		cmd += " --port " + shell.Quote(strings.Join(want.Ports, ","))
	}
	raw, err := json.Marshal(want)
	if err != nil || !q.allowedWith(key, raw) {
		return "" // it would not help
	}
	return cmd
}

// portOfSeveral returns the port that the question is about if the service has several,
// else nil.
func (q *Question) portOfSeveral() []string {
	svc, ok := called(q.State, q.Destination)
	if !ok || len(svc.Ports) < 2 || q.Port == "" {
		return nil
	}
	return []string{q.Port}
}

// allowedWith reports whether the request would be allowed if spec were the intention
// under key.
func (q *Question) allowedWith(key intentions.Key, spec []byte) bool {
	var all []intentions.Intention
	for k, rec := range q.State.IntentionsFor(q.Destination) {
		if k == key {
			continue
		}
		if rec.Err != nil {
			return false
		}
		all = append(all, rec.Value)
	}
	replaced, err := state.Intentions.Read(key, spec)
	if err != nil {
		return false
	}
	policy, err := q.State.CompilePolicy(q.TrustDomain, q.Destination, append(all, replaced))
	return err == nil && policy.Decide(q.Request).Allowed
}

// A change is the part of the history that explains a decision.
type change struct {
	text string // appended to the decision's text; may be empty
	undo uint64 // the revision that removed a permission, or 0
}

// lastChange returns the last change to the intention behind a decision: either the deciding intention, or a deleted one for exactly this
// source and destination.
func (q *Question) lastChange(access client.Access) change {
	var out change
	if access.Intention != nil {
		var decided intentions.Intention
		if json.Unmarshal(access.Intention.Spec, &decided) == nil {
			if key, err := decided.Key(); err == nil {
				out = q.changeOf(key.In(q.TrustDomain), access)
			}
		}
	}
	pair, err := q.pair()
	if _, exists := state.Intentions.Get(q.State, pair); err == nil && !exists && out.undo == 0 {
		if deleted := q.changeOf(pair, access); deleted.undo > 0 || out.text == "" {
			return deleted
		}
	}
	return out
}

// pair returns the key of the intention for exactly this source and destination.
func (q *Question) pair() (intentions.Key, error) {
	key, err := intentions.ParseKey(q.source(), q.Destination.String())
	return key.In(q.TrustDomain), err
}

func (q *Question) changeOf(key intentions.Key, access client.Access) change {
	edit, rec, ok := lastEdit(q.State, key)
	if !ok {
		return change{}
	}
	did, before := "created", ""
	switch {
	case edit.After == nil:
		did, before = "intention "+key.String()+" was deleted", " (before: "+Summary(edit.Before)+")"
	case edit.Before != nil:
		did, before = "changed", " (before: "+Summary(edit.Before)+")"
	}
	out := change{text: fmt.Sprintf("; %s %s by %s", did, rec.Value.At.UTC().Format("2006-01-02 15:04 UTC"), rec.Value.By)}
	var after intentions.Intention
	if edit.After != nil && json.Unmarshal(edit.After, &after) == nil && after.Reason != "" {
		out.text += ", " + after.Reason
	}
	out.text += before
	if !access.Allowed && q.undoAllows(key, edit, rec.Value) {
		out.undo = state.RevisionOf(rec)
	}
	return out
}

// lastEdit finds the newest change of an intention.
func lastEdit(s *state.Snapshot, key intentions.Key) (state.Edit, state.Record[state.Edits], bool) {
	text := state.FormatIntentionKey(key)
	for _, rec := range s.NewestEdits(state.IntentionEdits) {
		for _, e := range rec.Value.Changes {
			if e.Key == text {
				return e, rec, true
			}
		}
	}
	return state.Edit{}, state.Record[state.Edits]{}, false
}

// undoAllows reports whether undoing a transaction would allow the request and nothing else. That is the case if it restores an intention
// for exactly this source and destination that allowed all traffic.
func (q *Question) undoAllows(key intentions.Key, edit state.Edit, transaction state.Edits) bool {
	pair, err := q.pair()
	var before intentions.Intention
	if err != nil || key != pair || q.HTTP != nil || len(transaction.Changes) > 1 ||
		edit.Before == nil || json.Unmarshal(edit.Before, &before) != nil {
		return false
	}
	return before.Action == intentions.Allow && slices.Equal(before.Ports, q.portOfSeveral()) && q.allowedWith(key, edit.Before)
}

// Summary returns a one-line description of a stored intention.
func Summary(raw []byte) string {
	if raw == nil {
		return "none"
	}
	var i intentions.Intention
	if json.Unmarshal(raw, &i) != nil {
		return "unreadable"
	}
	text := cmp.Or(i.Summary(), "unreadable")
	if i.Expires != nil {
		text += ", until " + i.Expires.UTC().Format(time.RFC3339)
	}
	if i.Reason != "" {
		text += fmt.Sprintf(", reason %q", i.Reason)
	}
	return text
}
