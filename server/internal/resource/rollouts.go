package resource

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/traffic"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/explain"
	"github.com/meshd/meshd/server/rollout"
	"github.com/meshd/meshd/server/state"
)

func rollouts() Collection {
	t := inNamespace(client.KindRollout, state.Rollouts)
	t.status = func(s *state.Snapshot, k catalog.Name) any {
		rec, _ := state.Progresses.Get(s, k)
		service, _ := state.Services.Get(s, k)
		return rollout.Status(rec.Value, service.Value)
	}
	t.touched = func(_ *state.Snapshot, c state.Change) []catalog.Name {
		if k, ok := state.Progresses.Key(c); ok {
			return []catalog.Name{k}
		}
		return nil
	}
	t.lost = func(_ *state.Tx, k catalog.Name) []string {
		return []string{fmt.Sprintf("%s no longer has a rollout: traffic goes to the subsets in its route and service policy, or to all versions if there are none", k.Short())}
	}
	return t
}

func (t *Transaction) author() string { return cmp.Or(t.caller.Who.Title, t.caller.Who.String()) }

func (t *Transaction) observation(service catalog.Name) rollout.Observation {
	declared, _ := state.Services.Get(t.tx, service) // a concurrent change to its ports must repeat the transaction
	s, now := t.tx.Snapshot(), t.registry.cfg.Now()

	return rollout.Observation{
		Now: now, By: t.author(), Ports: declared.Value.Ports,
		Instances: rollout.Instances(s, service), Offline: rollout.Offline(s, service, now),
	}
}

// asConflict converts a rejection to a conflict error. next is the meshctl command to suggest for the service.
func asConflict(err error, kind client.Kind, service catalog.Name, next string) error {
	if !errors.Is(err, rollout.ErrRefused) {
		return err
	}
	return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("%s %s: %v", kind, service.Short(), err), Next: shell.Command("meshctl "+next+" %s", service.Short())}
}

// SteerRollout pauses, resumes, promotes or rolls back a service's rollout.
func (t *Transaction) SteerRollout(service catalog.Name, action client.RolloutAction, req client.SteerRequest) error {
	m, ok := rollout.Load(t.tx, service)
	if !ok {
		return asConflict(fmt.Errorf("%w: its records can't be read", rollout.ErrRefused), client.KindRollout, service, "delete rollout")
	}
	if spec, _ := state.Rollouts.Get(t.tx, service); req.Revision != 0 && req.Revision != spec.Revision {
		err := fmt.Errorf("%s %w: the rollout was replaced or edited, and is now to %s (%s, %v%%)", action, rollout.ErrRefused, m.To, m.State, m.Percent)
		return asConflict(err, client.KindRollout, service, "rollout status")
	}
	before, change := m.Newest(), client.Change{Kind: client.KindRollout, Name: service.Short(), Change: client.ChangeUnchanged}
	if err := m.Steer(action, req, t.observation(service)); err != nil {
		return asConflict(err, client.KindRollout, service, "rollout status")
	}
	if m.Newest() != before {
		change.Change = string(m.State)
	}
	t.add(nil, change)
	return rollout.Save(t.tx, m)
}

// followRollouts starts, updates, and ends rollouts in the transaction that writes their specs.
func (t *Transaction) followRollouts() error {
	for _, c := range t.result.Changes {
		service, err := catalog.ParseName(c.Name)
		if err != nil || ACLResource(c.Kind) != acl.Service {
			continue
		}
		written := c.Change == client.ChangeCreated || c.Change == client.ChangeUpdated
		switch m, has := rollout.Load(t.tx.Peek(), service); {
		case c.Kind == client.KindService:
			if _, drilled := state.Drills.Get(t.tx.Peek(), service); drilled && c.Change == client.ChangeDeleted {
				state.Drills.Delete(t.tx, service)
				state.Injections.Delete(t.tx, service)
			}
		case c.Kind == client.KindRoute && has && written:
			t.warn(c, fmt.Sprintf("rules: the rollout to %s (%s, %v%%) still splits traffic between that version and %s", m.To, m.State, m.Percent, m.Old()))
		case c.Kind != client.KindRollout:
		case c.Change == client.ChangeDeleted:
			state.Progresses.Delete(t.tx, service)
			state.Shifts.Delete(t.tx, service)
		case written:
			if err := t.applyRollout(c, service); err != nil {
				return err
			}
		case c.After != nil && m.State == traffic.Returned:
			t.warnRolledBack(c, "to: "+m.StaysReturned())
		}
	}
	return nil
}

// warn adds a "FIELD: PROBLEM" warning, in the format that meshctl uses to locate the file.
func (t *Transaction) warn(about client.Change, text string) {
	t.result.Warnings = append(t.result.Warnings, fmt.Sprintf("%s %s: %s", about.Kind, about.Name, text))
}

// warnRolledBack is like warn, for the warning that a rollout stays rolled back.
func (t *Transaction) warnRolledBack(about client.Change, text string) {
	t.warnWithCode(causes.WarningRolledBack, fmt.Sprintf("%s %s: %s", about.Kind, about.Name, text))
}

func (t *Transaction) applyRollout(c client.Change, service catalog.Name) error {
	m, had := rollout.Load(t.tx.Snapshot(), service)
	spec, _ := state.Rollouts.Get(t.tx, service)
	if had && !m.State.Over() && !m.To.Equal(spec.Value.To) {
		t.warn(c, fmt.Sprintf("to: this abandons the rollout to %s, which was at %v%%", m.To, m.Percent))
	}
	observed, logged := t.observation(service), m.Newest()
	if err := m.Apply(spec.Value, state.Specs(t.tx.Snapshot())(service), observed); err != nil {
		return asConflict(err, client.KindRollout, service, "instances")
	}
	if m.Newest() != logged && m.State == traffic.Done {
		t.warnWithCode(client.WarningAlreadyServing, fmt.Sprintf("%s %s: to: %s already receives all traffic, so there is nothing to roll out", c.Kind, c.Name, m.To))
	}
	found := m.Review(state.Specs(t.tx.Peek())(service), observed.Instances)
	if len(found.Errors) > 0 {
		t.names.Suggest(spec.Value, found.Errors)
		refusal := &client.Error{Code: client.CodeInvalid, Message: "invalid rollout; nothing was changed"}
		for _, f := range found.Errors {
			refusal.Fields = append(refusal.Fields, client.Field{Field: "rollout " + c.Name + ": " + f.Field, Problem: f.Problem})
		}
		return refusal
	}
	for _, f := range append(found.Warnings, explain.TrafficWarnings(t.tx, service, nil)...) {
		if f.Problem == m.StaysReturned() {
			t.warnRolledBack(c, f.Error())
		} else {
			t.warn(c, f.Error())
		}
	}
	return rollout.Save(t.tx, m)
}
