package resource

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/go-json-experiment/json"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/datacenter"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/state"
)

// These limit the differences in one response, and in the warnings of one change.
const (
	maxDifferences        = 50
	maxDifferenceWarnings = 10
)

// A datacenterView reads the state that decides the calls from other datacenters.
type datacenterView struct {
	records state.Reader
	// written holds the resources that a transaction adds to its snapshot.
	written []Resource
	now     time.Time
}

// current returns the readable records of a table, including those that a transaction writes.
func current[K comparable, V interface{ Validate() error }](v datacenterView, table state.Table[K, V]) map[K]V {
	keys := table.Keys(v.records)
	for _, r := range v.written {
		if written, ok := r.(*spec[K, V]); ok {
			keys = append(keys, written.key)
		}
	}

	all := make(map[K]V, len(keys))
	for _, key := range keys {
		if rec, ok := table.Get(v.records, key); ok && rec.Err == nil {
			all[key] = rec.Value
		}
	}

	return all
}

// inputs returns an input for each peer that is a datacenter, by name.
func (v datacenterView) inputs() map[string]datacenter.Input {
	var names []string
	for name, peer := range current(v, state.Peers) {
		if peer.Datacenter {
			names = append(names, name)
		}
	}
	if len(names) == 0 {
		return nil
	}

	shared := datacenter.Input{Intentions: current(v, state.Intentions), Labels: map[string][]string{}, Now: v.now}
	for name, label := range current(v, state.Labels) {
		shared.Labels[name] = label.Services
	}

	exports, domains := current(v, state.Exports), state.PeerDomains(v.records)

	services := map[catalog.Name]bool{}
	for service := range exports {
		services[service] = true
	}
	for key := range shared.Intentions {
		if key.Destination != "*" {
			services[catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}] = true
		}
	}

	all := map[string]datacenter.Input{}
	for _, name := range names {
		in := shared
		in.Peer, in.TrustDomain, in.Exported = name, domains[name], map[catalog.Name]bool{}

		for service := range services {
			in.Exported[service] = state.Exported(v.records, service, name)
		}
		all[name] = in
	}

	return all
}

// differences returns the differences that a caller may read, with the open ones first.
func (v datacenterView) differences(c Caller) []datacenter.Difference {
	var open, closed []datacenter.Difference

	inputs := v.inputs()
	for _, name := range slices.Sorted(maps.Keys(inputs)) {
		for _, d := range datacenter.Differences(inputs[name]) {
			switch {
			case !c.may(acl.Read, acl.Intention, scopeOfIntention(d.Key)):
			case d.Open():
				open = append(open, d)
			default:
				closed = append(closed, d)
			}
		}
	}

	return append(open, closed...)
}

func describeDifference(d datacenter.Difference) string {
	text := fmt.Sprintf("%s is %s, but %s is %s", d.LocalKey(), d.Local, d.Key, d.Remote)
	if d.Local == d.Remote {
		text += " differently"
	}
	if d.AfterExpiry {
		text = "once temporary intentions expire, " + text
	}
	if d.Open() {
		text += fmt.Sprintf(" (to protect %s's own services, make the same change in that mesh)", d.Key.Peer())
	}

	command := shell.Command("meshctl intention align %s %s", d.Key.SourceString(), d.Key.DestinationString())

	return text + "; to copy the local decision: " + command
}

// Differences returns the callers whose access depends on their datacenter, as far as the caller may know.
func (r *Registry) Differences(s *state.Snapshot, c Caller) client.IntentionDifferences {
	all := datacenterView{records: s, now: r.cfg.Now()}.differences(c)
	listed := min(len(all), maxDifferences)

	found := client.IntentionDifferences{Differences: []client.IntentionDifference{}, Omitted: len(all) - listed}
	for _, d := range all[:listed] {
		found.Differences = append(found.Differences, client.IntentionDifference{
			Source: d.Key.SourceString(), Destination: d.Key.DestinationString(), Open: d.Open(), Text: describeDifference(d),
		})
	}

	return found
}

// warnOfDifferences warns about the differences between datacenters that the transaction creates.
func warnOfDifferences(t *Transaction) {
	relevant := []client.Kind{client.KindIntention, client.KindLabel, client.KindExport, client.KindPeer}
	if !slices.ContainsFunc(t.result.Changes, func(c client.Change) bool {
		return c.Change != client.ChangeUnchanged && slices.Contains(relevant, c.Kind)
	}) {
		return
	}

	now := t.registry.cfg.Now()

	created := datacenterView{records: t.tx.Peek(), written: t.written, now: now}.differences(t.caller)
	if len(created) == 0 {
		return
	}

	known := map[datacenter.Difference]bool{}
	for _, d := range (datacenterView{records: t.tx.Snapshot(), now: now}).differences(t.caller) {
		known[d] = true
	}
	created = slices.DeleteFunc(created, func(d datacenter.Difference) bool { return known[d] })

	listed := min(len(created), maxDifferenceWarnings)
	for _, d := range created[:listed] {
		t.warnWithCode(causes.WarningDatacenters, describeDifference(d))
	}
	if omitted := len(created) - listed; omitted > 0 {
		t.warnWithCode(causes.WarningDatacenters, fmt.Sprintf("%d more decisions now differ between datacenters: see meshctl check", omitted))
	}
}

func (t *Transaction) warnWithCode(code, text string) {
	if t.result.WarningCodes == nil {
		t.result.WarningCodes = map[string]string{}
	}

	t.result.Warnings = append(t.result.Warnings, text)
	t.result.WarningCodes[text] = code
}

// Align gives the callers of another datacenter the local decisions, for the calls that scope covers. The caller must be allowed to write
// all intentions for its destination.
func (t *Transaction) Align(scope intentions.Key) error {
	in, ok := datacenterView{records: t.tx.Peek(), now: t.registry.cfg.Now()}.inputs()[scope.Peer()]
	if !ok {
		return apierr.BadField("source", "%s is not in a peer mesh that is declared as a datacenter", scope.SourceString())
	}

	edits, err := datacenter.Align(in, scope)
	if err != nil {
		return &client.Error{Code: client.CodeConflict, Message: err.Error(), Next: "give the local caller an intention of its own, and retry"}
	}

	for _, edit := range edits {
		if err := t.applyEdit(edit); err != nil {
			return err
		}
	}

	return nil
}

func (t *Transaction) applyEdit(edit datacenter.Edit) error {
	if edit.Intention == nil {
		return t.remove(t.registry.Collection(client.KindIntention), client.IntentionRef(edit.Key), client.AnyRevision)
	}

	if !edit.From.IsZero() {
		if err := t.caller.authorize(acl.Read, acl.Intention, scopeOfIntention(edit.From)); err != nil {
			return err
		}
		state.Intentions.Get(t.tx, edit.From) // retry if the original changes before the commit
	}

	raw, _ := json.Marshal(edit.Intention) // it was read from JSON

	r, err := t.registry.decodeStoredIntention(raw)
	if err != nil {
		return err
	}

	return t.Put(r, Precondition{})
}
