package consulimport

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/platform/consul"
)

// An acceptance tracks which of the names that a user has accepted were found.
type acceptance map[string]bool

func newAcceptance(names []string) acceptance {
	a := acceptance{}
	for _, name := range names {
		a[name] = false
	}

	return a
}

// accepts reports whether a difference is accepted, and records that it was found.
func (a acceptance) accepts(name string) bool {
	_, accepted := a[name]
	if accepted {
		a[name] = true
	}

	return accepted
}

// names returns the accepted names that were found, or the others.
func (a acceptance) names(found bool) []string {
	names := []string{}

	for name := range a {
		if a[name] == found {
			names = append(names, name)
		}
	}

	slices.Sort(names)

	return names
}

// A callerGroup is a source, and the sources that it represents for one destination.
type callerGroup struct {
	representative, destination catalog.Name
	size                        int
	// digest identifies the sources, so that an accepted name doesn't cover one that is added later.
	digest uint64
	// peer is the peer mesh that the sources are in, if any.
	peer string
}

func nameDigest(name catalog.Name) uint64 {
	sum := sha256.Sum256([]byte(name.String()))

	return binary.BigEndian.Uint64(sum[:])
}

// group returns the sources that a representative stands for. named is as in representatives.
func (p *partition) group(representative, destination catalog.Name, named map[catalog.Name]bool) callerGroup {
	g := callerGroup{representative: representative, destination: destination, size: 1, digest: nameDigest(representative)}
	if named[representative] {
		return g
	}

	class := p.classOf[representative]
	g.size, g.digest = len(p.classes[class]), p.digests[class]

	for source := range named {
		if other, known := p.classOf[source]; known && other == class {
			g.size--
			g.digest -= nameDigest(source)
		}
	}

	return g
}

// difference names the calls of a group that differ. evidence must describe all of them, not just an example.
func (g callerGroup) difference(kind string, evidence []string, text, remedy string) Unknown {
	source := catalog.WithPeer(g.peer, g.representative.Short())

	callers := source
	if g.size > 1 {
		callers += fmt.Sprintf(" and %d more", g.size-1)
	}

	return unknownOf("calls from "+callers+" to "+g.destination.Short(), "", consul.Difference{
		Kind: kind, Subject: source + ":" + g.destination.Short(),
		Value: []any{g.digest, slices.Compact(slices.Sorted(slices.Values(evidence)))}, Text: text, Remedy: remedy,
	})
}

// record reports whether a difference between calls counts, and lists it if so.
func (v *Verdict) record(d Unknown, accepted acceptance) bool {
	if accepted.accepts(d.Name) {
		return false
	}

	if len(v.Calls) < 2*maxDifferences || d.Unsafe {
		v.Calls = append(v.Calls, d)
	}

	return true
}
