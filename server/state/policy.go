package state

import (
	"errors"
	"fmt"
	"iter"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
)

// anyName stands for every namespace or service in the key of an intention.
const anyName = "*"

// IntentionsFor yields the intentions that may apply to a destination: its own, its namespace's and the mesh-wide ones. Unreadable records are
// included; see Policy for their effect. Intentions are yielded as proxies enforce them, which differs from what was written if a reference is
// broken.
func (s *Snapshot) IntentionsFor(destination catalog.Name) iter.Seq2[intentions.Key, Record[intentions.Intention]] {
	return func(yield func(intentions.Key, Record[intentions.Intention]) bool) {
		for _, prefix := range intentionPrefixes(destination) {
			for key, record := range tableImpl(Intentions).under(s, prefix) {
				record = tableImpl(Intentions).effective(s, key, record)
				if !yield(key, record) {
					return
				}
				if key, deny, ok := s.residualDeny(key, record); ok && !yield(key, deny) {
					return
				}
			}
		}
	}
}

// IntentionsOverlapping returns the keys of the stored intentions whose destinations have a service in common with a pattern, in order.
func (s *Snapshot) IntentionsOverlapping(pattern catalog.Name) []intentions.Key {
	var keys []intentions.Key
	add := func(records iter.Seq2[intentions.Key, Record[intentions.Intention]]) {
		for key := range records {
			keys = append(keys, key)
		}
	}

	wider := intentionPrefixes(pattern)
	if pattern.Namespace != anyName {
		add(tableImpl(Intentions).under(s, wider[2]))
	}
	if pattern.Name != anyName {
		add(tableImpl(Intentions).under(s, wider[1]))
	}
	add(Intentions.Covered(s, pattern))

	return keys
}

// IntentionsFrom yields the keys of the intentions whose sources may match the services of a pattern, in any mesh. That includes all
// intentions for labels, and the unreadable ones. Keys may repeat.
func (s *Snapshot) IntentionsFrom(pattern catalog.Name) iter.Seq[intentions.Key] {
	prefixes := []string{joinPath(indexSource, anyName), joinPath(indexSource, intentions.LabelPrefix)}
	switch {
	case pattern.Namespace == anyName, pattern.Namespace == intentions.LabelPrefix:
		prefixes = []string{indexSource}
	case pattern.Name == anyName:
		prefixes = append(prefixes, joinPath(indexSource, pattern.Namespace))
	default:
		prefixes = append(prefixes, joinPath(indexSource, pattern.Namespace, anyName), joinPath(indexSource, pattern.Namespace, pattern.Name))
	}

	return func(yield func(intentions.Key) bool) {
		for _, prefix := range prefixes {
			for key := range tableImpl(Intentions).under(s, prefix+"/") {
				if !yield(key) {
					return
				}
			}
		}

		for p := range s.problems(Intentions.Kind().prefix()) { // an unreadable intention denies every source
			if e, is := s.lookup(p.Key).(*intentionEntry); is && !yield(e.key) {
				return
			}
		}
	}
}

// Policy compiles a destination's intentions. If one is unreadable or they don't compile, it returns an error and a nil policy, which denies
// everything. An unreadable intention must never be silently ignored.
func (s *Snapshot) Policy(trustDomain string, destination catalog.Name) (*intentions.Policy, error) {
	var unreadable error
	for p := range s.UnreadableIntentions(destination) {
		unreadable = errors.Join(unreadable, fmt.Errorf("%s: %w", p.Key, p.Err))
	}
	if unreadable != nil {
		return nil, fmt.Errorf("cannot read the intentions for %s, so all calls to it are denied: %w", destination, unreadable)
	}
	var all []intentions.Intention
	for _, record := range s.IntentionsFor(destination) {
		all = append(all, record.Value)
	}
	policy, err := s.CompilePolicy(trustDomain, destination, all)
	if err != nil {
		return nil, fmt.Errorf("cannot compile the intentions for %s, so all calls to it are denied: %w", destination, err)
	}
	return policy, nil
}

// UnreadableIntentions yields the problems of intentions that may apply to a destination. Unlike IntentionsFor, it includes records with an
// unreadable key, as long as the destination part is readable.
func (s *Snapshot) UnreadableIntentions(destination catalog.Name) iter.Seq[Problem] {
	return func(yield func(Problem) bool) {
		for _, prefix := range intentionPrefixes(destination) {
			for p := range s.problems(prefix) {
				if !yield(p) {
					return
				}
			}
		}
	}
}

func intentionPrefixes(d catalog.Name) []string {
	return []string{
		joinPath(Intentions.Kind().prefix()+encodeSegment(d.Namespace), d.Name) + "/",
		joinPath(Intentions.Kind().prefix()+encodeSegment(d.Namespace), anyName) + "/",
		joinPath(Intentions.Kind().prefix()+encodeSegment(anyName), anyName) + "/",
	}
}

// FormatIntentionKey formats an intention's key as a single word, for use on the wire and in paths. ParseIntentionKey parses it.
func FormatIntentionKey(key intentions.Key) string {
	return strings.TrimPrefix(Intentions.Path(key), Intentions.Kind().prefix())
}

// ParseIntentionKey reads what FormatIntentionKey wrote.
func ParseIntentionKey(text string) (intentions.Key, error) {
	segments, err := splitPath(text)
	if err != nil {
		return intentions.Key{}, err
	}
	return decodeIntention(segments)
}
