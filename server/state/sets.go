package state

import (
	"fmt"
	"iter"
	"strings"
	"time"

	"github.com/meshd/meshd/catalog"
)

// Set is a group of resources that are applied together, so that resources removed from their files can be distinguished from
// those created by other means. Its members are in SetMembers.
type Set struct {
	Name string `json:"name"`
	// Updated and By record when and by whom the last change was applied.
	Updated time.Time `json:"updated"`
	By      string    `json:"by"`
}

// Validate returns an error if the set's name is invalid.
func (s Set) Validate() error {
	var p catalog.Problems
	if err := catalog.CheckLabel(s.Name); err != nil {
		p.Add("name", "%v", err)
	}
	return p.Err()
}

// A Member identifies a resource by its kind and its slash-separated name.
type Member struct {
	Kind, Name string
}

// Membership says which set a resource belongs to. There is one record per
// resource, so that it belongs to one set at most, and a set may have any size.
type Membership struct {
	Set string `json:"set"`
}

// Manager records that a provisioning tool manages a resource, and will revert changes made by other means.
type Manager struct {
	Tool string `json:"tool"`
}

const indexSet = "\x00set"

// MembersOf yields the members of a set in the order of their kinds and names.
func (s *Snapshot) MembersOf(set string) iter.Seq[Member] {
	return func(yield func(Member) bool) {
		for m := range tableImpl(SetMembers).under(s, joinPath(indexSet, set)+"/") {
			if !yield(m) {
				return
			}
		}
	}
}

func encodeMember(m Member) []string { return append([]string{m.Kind}, strings.Split(m.Name, "/")...) }

func decodeMember(s []string) (Member, error) {
	if len(s) < 2 {
		return Member{}, fmt.Errorf("%w: %w: %d, expected at least 2", errKey, errSegments, len(s))
	}
	return Member{Kind: s[0], Name: strings.Join(s[1:], "/")}, nil
}
