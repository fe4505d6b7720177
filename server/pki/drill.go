package pki

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
)

// drillTimeout is how long members have to respond. It exceeds the time that signing may take.
const drillTimeout = 12 * time.Second

type findings client.CADrill

func (f *findings) add(mark, format string, args ...any) {
	f.Facts = append(f.Facts, client.Fact{Mark: mark, Text: fmt.Sprintf(format, args...)})
	f.Passed = f.Passed && mark != client.FactFail
}

// Drill creates the next authority, has every server sign with it and every host acknowledge a step, and then discards it. No host receives
// its root.
func (p PKI) Drill(ctx context.Context, req client.CADrillRequest) (client.CADrill, error) {
	s, t, err := p.fresh(ctx)
	if err != nil {
		return client.CADrill{}, err
	}
	if t.Rotation.Running() {
		return client.CADrill{}, refusal(client.CodeConflict, "see meshctl ca status", "%v", rotation.ErrRunning)
	}
	f := findings{Passed: true}
	next := t.Signer
	rotate := client.CARotateRequest{Provider: req.Provider, Certificate: req.Certificate}
	if t.Signer.Provider == provider.Offline && req == (client.CADrillRequest{}) {
		f.add(client.FactWarn, "without --certificate, the drill uses the current intermediate instead of a new one")
	} else if next, err = p.prepare(ctx, s, t, rotate); err != nil {
		return client.CADrill{}, err
	} else if unverified := p.unverified(ctx, rotate); unverified != "" {
		f.Facts = append(f.Facts, client.Fact{Mark: client.FactWarn, Text: unverified, Verdict: client.VerdictNoEvidence})
		return client.CADrill(f), nil
	}
	p.describeNext(&f, s, t, next)
	if state.IsDryRun(ctx) {
		return client.CADrill(f), nil
	}
	began := time.Now()
	step, all, err := p.rehearse(ctx, next)
	if err != nil {
		return client.CADrill{}, err
	}
	ready := map[bool]int{}
	for _, m := range all {
		switch lacks := m.Lacks(step); {
		case lacks == "":
			ready[m.Server]++
		case m.Defunct: // describeNext has listed it
		case m.Server && m.Step != step:
			f.add(client.FactWarn, "server %s was not tested: %s", m.Name, lacks)
		default:
			f.add(client.FactFail, "a rotation would wait for %s %s: %s", kindOf(m), m.Name, lacks)
		}
	}
	f.addCount(ready[true], "servers that can sign with it: %d", ready[true])
	f.addCount(ready[false], "hosts that acknowledged a test step: %d, within %s", ready[false], time.Since(began).Round(time.Millisecond))
	return client.CADrill(f), nil
}

// addCount adds a fact about the members that passed a test. If none did, it is no evidence.
func (f *findings) addCount(passed int, format string, args ...any) {
	f.add(client.FactOK, format, args...)

	if passed == 0 {
		f.Facts[len(f.Facts)-1].Verdict = client.VerdictNoEvidence
	}
}

func (p PKI) describeNext(f *findings, s *state.Snapshot, t rotation.Trust, next rotation.Authority) {
	f.add(client.FactOK, "the next authority (%s) signs certificates that pass verification", next.Provider)
	if signer, err := p.open(next); err == nil {
		for _, note := range signer.Capabilities().Notes {
			f.add(client.FactWarn, "%s", note)
		}
	}
	switch {
	case next.Key == t.Signer.Key:
		f.add(client.FactOK, "it uses the current root and would start signing immediately")
		return
	case next.Cross != nil:
		f.add(client.FactOK, "the current root cross-signs it: clients that trust only that root would keep working")
	default:
		f.add(client.FactWarn, "the current root can't cross-sign it")
		for _, reason := range describeTokenHolds(reusableTokens(s, time.Now())) {
			f.add(client.FactWarn, "a rotation would be on hold %s", reason)
		}
	}
	if note := leftBehind(s); note != "" {
		f.add(client.FactWarn, "%s", note)
	}
	if hold := defaultHold(s, next, time.Now()); hold != nil {
		f.add(client.FactWarn, "a rotation would be on hold for %s: %s", time.Until(hold.Until).Round(time.Minute), hold.Why)
	}
}

// rehearse publishes a no-op step, and returns it along with the members and their responses.
func (p PKI) rehearse(ctx context.Context, next rotation.Authority) (step string, all []rotation.Member, err error) {
	step = "drill-" + rand.Text()
	_, err = p.State.Update(ctx, func(tx *state.Tx) error {
		if other, ok := state.CADrills.Get(tx, state.Singleton{}); ok && time.Since(other.Value.Started).Abs() < drillTimeout {
			return refusal(client.CodeConflict, "try again in a few seconds", "another drill is running")
		}
		return state.CADrills.Put(tx, state.Singleton{}, state.CADrill{Step: step, Started: time.Now().UTC(), Next: next})
	})
	if err != nil {
		return "", nil, err
	}
	s := p.await(ctx, drillTimeout, p.State.Changed, func(s *state.Snapshot) bool {
		return !slices.ContainsFunc(members(s, p.Away, time.Now()), func(m rotation.Member) bool { return !m.Stale && !m.Defunct && m.Step != step })
	})
	return step, members(s, p.Away, time.Now()), p.endDrill(ctx, step)
}

func (p PKI) endDrill(ctx context.Context, step string) error {
	_, err := p.State.Update(ctx, func(tx *state.Tx) error {
		if drill, _ := state.CADrills.Get(tx, state.Singleton{}); drill.Value.Step == step {
			state.CADrills.Delete(tx, state.Singleton{})
		}
		return nil
	})
	return err
}
