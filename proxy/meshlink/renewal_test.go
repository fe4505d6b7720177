package meshlink_test

import (
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/tests/testutil/check"
)

// receive returns the next frame on a raw side, and meanwhile lets the other side's link handle its frames.
func (s *side) receive(tb testing.TB, other *meshlink.Link) []byte {
	tb.Helper()
	check.Eventually(tb, "a frame arrives", func() bool {
		other.Poll()
		s.conn.Poll()
		return len(s.frames) > 0
	})
	frame := s.frames[0]
	s.frames = s.frames[1:]
	return frame
}

// askForChallenge makes an offer on a raw side.
func (s *side) askForChallenge(tb testing.TB, verifier *meshlink.Link) []byte {
	tb.Helper()
	s.send(tb, offer)
	frame := s.receive(tb, verifier)
	if frame[0] != challenge || len(frame) != 33 {
		tb.Fatalf("got %x, want a challenge", frame)
	}
	return frame[1:]
}

// accepts sends a proof frame on a raw side, and returns the verdict.
func (s *side) accepts(tb testing.TB, verifier *meshlink.Link, frame []byte) bool {
	tb.Helper()
	s.send(tb, frame...)
	got := s.receive(tb, verifier)
	if got[0] != verdict {
		tb.Fatalf("got %x, want a verdict", got)
	}
	return got[1] == 1
}

func field(b []byte) []byte { return append(binary.BigEndian.AppendUint16(nil, uint16(len(b))), b...) }

// prove builds a proof frame from the specification in DESIGN.md. It presents shown, and signs with signer's key.
func (s *side) prove(role meshlink.Role, nonce []byte, shown, signer *ca.Leaf) []byte {
	exporter := check.Must(s.state.ExportKeyingMaterial("EXPORTER-meshd-link-renewal", nil, 32))
	chain := field(shown.Chain()[0].Raw)
	digest := sha256.Sum256(slices.Concat([]byte("meshd link renewal 1\x00"), []byte{byte(role)}, exporter, nonce, chain))
	key, _ := signer.TLS().PrivateKey.(crypto.Signer)
	return slices.Concat([]byte{proof}, field(check.Must(key.Sign(rand.Reader, digest[:], crypto.SHA256))), chain)
}

func TestBothSidesRenewDuringAHalfClosedSession(t *testing.T) {
	a, b := connect(t)
	caller, destination := a.link(meshlink.Caller), b.link(meshlink.Destination)
	near := caller.Open(meshlink.Open{})
	far := check.Must(destination.Accept(soon()))
	transfer(t, near, far, "request")
	response := make(chan string, 1)
	go func() {
		data, _ := io.ReadAll(near)
		response <- string(data)
	}()
	for range 3 {
		ofCaller, ofDestination := newLeaf(), newLeaf()
		check.Eventually(t, "the caller can renew", func() bool { return caller.Renew(ofCaller, time.Now()) })
		check.Eventually(t, "the destination can renew", func() bool { return destination.Renew(ofDestination, time.Now()) })
		check.Eventually(t, "both proofs are accepted", func() bool {
			far.Poll()
			return len(a.own) == 1 && len(b.own) == 1
		})
		if <-a.own != ofCaller || <-b.own != ofDestination || !(<-b.peer)[0].Equal(ofCaller.Chain()[0]) || !(<-a.peer)[0].Equal(ofDestination.Chain()[0]) {
			t.Fatal("the wrong certificate was reported")
		}
		check.Must(io.WriteString(far, "x"))
	}
	check.NoError(t, far.CloseWrite())
	if got := <-response; got != "xxx" || !far.Release(check.Timeout) || !near.Release(check.Timeout) {
		t.Errorf("the session got %q, or its link is not reusable", got)
	}
}

func TestForgedProofsAreRejected(t *testing.T) {
	leaf := newLeaf()
	for name, forge := range map[string]func(t *testing.T, s *side, nonce, earlier []byte) []byte{
		"replayed": func(_ *testing.T, _ *side, _, earlier []byte) []byte { return earlier },
		"for the other role": func(_ *testing.T, s *side, nonce, _ []byte) []byte {
			return s.prove(meshlink.Destination, nonce, leaf, leaf)
		},
		"without the key": func(_ *testing.T, s *side, nonce, _ []byte) []byte {
			return s.prove(meshlink.Caller, nonce, leaf, newLeaf())
		},
		"with an added certificate": func(_ *testing.T, s *side, nonce, _ []byte) []byte {
			return append(s.prove(meshlink.Caller, nonce, leaf, leaf), field(newLeaf().Chain()[0].Raw)...)
		},
		"truncated": func(_ *testing.T, s *side, nonce, _ []byte) []byte {
			return s.prove(meshlink.Caller, nonce, leaf, leaf)[:100]
		},
		// The key's real owner signs the same challenge, in the same role, but on its own link to the attacker.
		"relayed from another link": func(t *testing.T, _ *side, nonce, _ []byte) []byte {
			t.Helper()
			owner, attacker := connect(t)
			honest := owner.link(meshlink.Caller)
			honest.Renew(leaf, time.Now())
			attacker.raw().receive(t, honest)
			attacker.send(t, append([]byte{challenge}, nonce...)...)
			return attacker.receive(t, honest)
		},
	} {
		t.Run(name, func(t *testing.T) {
			a, b := connect(t)
			verifier := b.link(meshlink.Destination)
			valid := a.prove(meshlink.Caller, a.raw().askForChallenge(t, verifier), leaf, leaf)
			if !a.accepts(t, verifier, valid) {
				t.Fatal("a valid proof was rejected")
			}
			if a.accepts(t, verifier, forge(t, a, a.askForChallenge(t, verifier), valid)) {
				t.Fatal("the forged proof was accepted")
			}
			if err := <-b.rejected; !errors.Is(err, meshlink.ErrProof) || len(b.peer) != 1 {
				t.Errorf("got %v, and %d chains were passed on, want ErrProof and only the valid one", err, len(b.peer))
			}
		})
	}
}

func TestRejectedRenewalIsRetriedLater(t *testing.T) {
	a, b := connect(t)
	b.refuses = ca.ErrUntrusted
	caller, destination, leaf, began := a.link(meshlink.Caller), b.link(meshlink.Destination), newLeaf(), time.Now()
	if !caller.Renew(leaf, began) || caller.Renew(leaf, began) {
		t.Fatal("want exactly one renewal at a time")
	}
	check.Eventually(t, "the caller can try again a minute later", func() bool {
		caller.Poll()
		destination.Poll()
		if caller.Renew(leaf, began) {
			t.Fatal("it tried again without a pause")
		}
		return caller.Renew(leaf, time.Now().Add(time.Minute))
	})
	if err := <-b.rejected; !errors.Is(err, ca.ErrUntrusted) || len(a.own) > 0 {
		t.Errorf("got %v and %d accepted leaves", err, len(a.own))
	}
}

// TestFramesOutOfTurnCloseTheLink: in particular, a side signs nothing that it hasn't offered to.
func TestFramesOutOfTurnCloseTheLink(t *testing.T) {
	for name, frames := range map[string][][]byte{
		"a challenge without an offer": {append([]byte{challenge}, make([]byte, 32)...)},
		"a proof without a challenge":  {{proof, 0, 0}},
		"a verdict without a proof":    {{verdict, 1}},
		"two offers":                   {{offer}, {offer}},
	} {
		a, b := connect(t)
		victim := b.link(meshlink.Destination)
		for _, frame := range frames {
			a.send(t, frame...)
		}
		if _, err := victim.Accept(soon()); err == nil {
			t.Errorf("%s: a session was accepted", name)
		}
		check.NoError(t, a.raw().conn.SetDeadline(soon()))
		_, err := io.ReadAll(a.conn)
		if err == nil || slices.ContainsFunc(a.frames, func(f []byte) bool { return f[0] != challenge }) || len(b.peer)+len(b.own) > 0 {
			t.Errorf("%s: the link ended with %v after the frames %x", name, err, a.frames)
		}
	}
}

// FuzzProof sends any payload as a proof. None can be valid, because the challenge is random.
func FuzzProof(f *testing.F) {
	other, _ := connect(f)
	leaf := newLeaf()
	f.Add(other.prove(meshlink.Caller, make([]byte, 32), leaf, leaf)[1:])
	f.Add([]byte{})
	f.Add([]byte{0, 0, 0, 0})
	f.Add([]byte{0xff, 0xff, 1})
	f.Fuzz(func(t *testing.T, payload []byte) {
		a, b := connect(t)
		verifier := b.link(meshlink.Destination)
		a.raw().askForChallenge(t, verifier)
		if a.accepts(t, verifier, append([]byte{proof}, payload[:min(len(payload), 8<<10)]...)) || len(b.peer) > 0 {
			t.Error("the proof was accepted")
		}
	})
}
