package cluster

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/meshd/meshd/server/cluster/transport"
	"github.com/meshd/meshd/server/store/raftstore"
)

// TestNextAction decides about clusters that are written as one word per server: name, then + for
// a voter or - for a non-voter, then how many seconds ago it answered (the first is this one),
// then "s" if it was steady for long enough.
func TestNextAction(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		servers  []string
		nonVoter string
		want     string
	}{
		{"all is well", []string{"a+0", "b+1", "c+1"}, "", ""},
		{"a new one has caught up", []string{"a+0", "b+1", "c+1", "d-0s"}, "", "promote d"},
		{"a new one has not", []string{"a+0", "b+1", "c+1", "d-0"}, "", ""},
		{"one that is to have no vote", []string{"a+0", "b+1", "c+1", "d-0s"}, "d", ""},
		{"one that is to have none any more", []string{"a+0", "b+1", "c+1", "d+0", "e+1"}, "e", "demote e"},
		{"the leader is not demoted by itself", []string{"a+0", "b+1", "c+1"}, "a", ""},
		{"one of three is dead", []string{"a+0", "b+1", "c+601"}, "", ""},
		{"one of three is dead, its successor has a vote", []string{"a+0", "b+1", "c+601", "d+1"}, "", "remove c"},
		{"one of three is dead, its successor has none yet", []string{"a+0", "b+1", "c+601", "d-1s"}, "", "promote d"},
		{"one of five is dead", []string{"a+0", "b+1", "c+1", "d+1", "e+601"}, "", "remove e"},
		{"two of five are dead", []string{"a+0", "b+1", "c+1", "d+700", "e+601"}, "", "remove d"},
		{"one of five restarts", []string{"a+0", "b+1", "c+1", "d+1", "e+599"}, "", ""},
		{"most are silent", []string{"a+0", "b+1", "c+700", "d+700", "e+700"}, "", ""},
		{"a dead one without a vote", []string{"a+0", "b+1", "c+1", "d-601"}, "", "remove d"},
		{"no more than seven votes", []string{"a+0", "b+1", "c+1", "d+1", "e+1", "f+1", "g+1", "h-0s"}, "", ""},
		{"a demotion that would leave too few", []string{"a+0", "b+1", "c+30"}, "b", ""},
	} {
		now := time.Now()
		m := members{now: now, history: map[string]contact{}, nonVoter: map[string]bool{c.nonVoter: true}, deadAfter: 10 * time.Minute}
		for i, word := range c.servers {
			var silent int
			var steady string
			name, vote := word[:1], word[1:2]
			if _, err := fmt.Sscanf(word[2:]+" ", "%d%s", &silent, &steady); err != nil && silent == 0 && word[2] != '0' {
				t.Fatalf("%s: %s: %v", c.name, word, err)
			}
			id := name + ".0123abcd"
			m.servers = append(m.servers, raftstore.Server{ID: id, Voter: vote == "+", Self: i == 0, Leader: i == 0})
			one := contact{last: now.Add(-time.Duration(silent) * time.Second)}
			if steady == "s" {
				one.steady = now.Add(-promoteAfter)
			}
			m.history[id] = one
		}
		have := ""
		if next, ok := nextAction(m); ok {
			have = next.verb + " " + raftstore.Name(next.server.ID)
		}
		if have != c.want {
			t.Errorf("%s: %q, want %q", c.name, have, c.want)
		}
	}
}

// TestCompareStates compares this server's state with others: "=" is the same, "!" a different one,
// "?" a server that is at another mark, "x" one that does not answer. The first of the others
// leads, unless this one does.
func TestCompareStates(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		others    string
		leads     bool
		different int
		err       error
	}{
		{"==", false, 0, nil},
		{"==", true, 0, nil},
		{"=!", false, 0, nil}, // the leader's is this one's: the third one learns it by itself
		{"=!", true, 1, nil},
		{"!!", true, 2, nil},
		{"!=", false, 0, errDifferentState},
		{"?!", false, 0, nil},
		{"x!", false, 0, nil},
		{"x?", true, 0, nil},
	} {
		own := "aaaaaaaaaaaaaaaaaaaa"
		var others []transport.Answer[transport.Status]
		for i, word := range c.others {
			answer := transport.Answer[transport.Status]{Server: transport.Server{ID: fmt.Sprintf("s%d.0123abcd", i), Leader: i == 0 && !c.leads}}
			answer.Value.HashAt, answer.Value.Hash = 7, own
			switch word {
			case '!':
				answer.Value.Hash = "bbbbbbbbbbbbbbbbbbbb"
			case '?':
				answer.Value.HashAt, answer.Value.Hash = 6, "cccccccccccccccccccc"
			case 'x':
				answer.Value, answer.Err = transport.Status{}, errors.New("it did not answer")
			}
			others = append(others, answer)
		}
		different, err := compareStates(7, own, c.leads, others)
		if len(different) != c.different || !errors.Is(err, c.err) {
			t.Errorf("%q, leads %v: %v, %v; want %d, %v", c.others, c.leads, different, err, c.different, c.err)
		}
	}
}
