package resource

import (
	"encoding/json/v2"
	"fmt"
	"maps"
	"slices"
	"time"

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
	// only, if not nil, limits the view to the calls to these services. It requires base, the transaction's snapshot.
	only map[catalog.Name]bool
	base *state.Snapshot
}

// intentions returns the intentions that can apply to the calls in the view.
func (v datacenterView) intentions() map[intentions.Key]intentions.Intention {
	if v.only == nil {
		return current(v, state.Intentions)
	}

	var keys []intentions.Key
	for service := range v.only {
		for key := range v.base.IntentionsFor(service) {
			keys = append(keys, key)
		}
	}

	return currentOf(v, state.Intentions, keys)
}

func destinationOf(key intentions.Key) catalog.Name {
	return catalog.Name{Namespace: key.DestinationNamespace, Name: key.Destination}
}

// current returns the readable records of a table, including those that a transaction writes.
func current[K comparable, V interface{ Validate() error }](v datacenterView, table state.Table[K, V]) map[K]V {
	return currentOf(v, table, table.Keys(v.records))
}

// currentOf is like current, but of the stored records it reads only some.
func currentOf[K comparable, V interface{ Validate() error }](v datacenterView, table state.Table[K, V], keys []K) map[K]V {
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

	shared := datacenter.Input{Intentions: v.intentions(), Labels: map[string][]string{}, Now: v.now}
	for name, label := range current(v, state.Labels) {
		shared.Labels[name] = label.Services
	}

	services := v.services(shared.Intentions)

	all := map[string]datacenter.Input{}
	for _, name := range names {
		in := shared
		in.Peer, in.Exported = state.Datacenter(v.records, name), map[catalog.Name]bool{}

		for service := range services {
			in.Exported[service] = state.Exported(v.records, service, name)
		}
		all[name] = in
	}

	return all
}

// services returns the destinations and namespace exports to compare.
func (v datacenterView) services(all map[intentions.Key]intentions.Intention) map[catalog.Name]bool {
	if v.only != nil {
		return v.only
	}

	services := map[catalog.Name]bool{}
	for service := range current(v, state.Exports) {
		services[service] = true
	}
	for key := range all {
		if key.Destination != "*" {
			services[destinationOf(key)] = true
		}
	}

	return services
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

// affectedServices returns the services whose calls may be decided differently after the transaction, or nil if any may be.
func (t *Transaction) affectedServices() map[catalog.Name]bool {
	relevant := []client.Kind{client.KindIntention, client.KindLabel, client.KindExport, client.KindPeer}
	services := map[catalog.Name]bool{}

	for i, change := range t.result.Changes {
		if change.Change == client.ChangeUnchanged || !slices.Contains(relevant, change.Kind) {
			continue
		}
		if change.Kind != client.KindIntention {
			return nil
		}

		destination, known := t.scopeOfChange(i)
		if !known || destination.Name == "*" {
			return nil
		}
		services[catalog.Name{Namespace: destination.Namespace, Name: destination.Name}] = true
	}

	return services
}

// warnOfDifferences warns about the differences between datacenters that the transaction creates. Writers of intentions
// take turns, so it compares only the services that they affect.
func warnOfDifferences(t *Transaction) {
	only := t.affectedServices()
	if only != nil && len(only) == 0 {
		return
	}

	before := datacenterView{records: t.tx.Snapshot(), now: t.registry.cfg.Now(), only: only, base: t.tx.Snapshot()}
	after := before
	after.records, after.written = t.tx.Peek(), t.written

	created := after.differences(t.caller)
	if len(created) == 0 {
		return
	}

	known := map[datacenter.Difference]bool{}
	for _, d := range before.differences(t.caller) {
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
