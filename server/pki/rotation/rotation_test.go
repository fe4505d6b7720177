package rotation_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/pki/rotation"
)

// world has roots that are one letter each.
type world struct {
	trust   rotation.Trust
	members []rotation.Member
	now     time.Time
}

func authority(name string) rotation.Authority {
	return rotation.Authority{Root: []byte(name), Key: ca.Hash{name[0]}}
}

func newWorld() *world {
	return &world{
		trust: rotation.Trust{Signer: authority("A")}, now: time.Unix(1e9, 0),
		members: []rotation.Member{{Name: "s", Server: true}, {Name: "x"}, {Name: "y"}, {Name: "z"}},
	}
}

// do runs a command, and then lets a leader advance that knows only what is stored.
func (w *world) do(t *testing.T, command string) (err error) {
	t.Helper()
	words := strings.Fields(command)
	has := func(word string) bool { return slices.Contains(words, word) }
	o := rotation.Options{Cut: has("cut"), Emergency: has("emergency")}
	if i := slices.Index(words, "exclude"); i >= 0 {
		o.Excluded = words[i+1:]
	}
	if has("hold") {
		o.Hold = &rotation.Hold{Until: w.now.Add(time.Hour)}
	}
	switch words[0] {
	case "start":
		to := authority(words[1])
		if has("cross") {
			to.Cross = []byte("cross")
		}
		w.trust, err = w.trust.Start(to, "test", o, w.now)
	case "amend":
		w.trust, err = w.trust.Amend(o, w.now)
	case "abort":
		w.trust, err = w.trust.Abort(w.now)
	case "wait":
		var d time.Duration
		d, err = time.ParseDuration(words[1])
		w.now = w.now.Add(d)
	default:
		for i := range w.members {
			if m := &w.members[i]; has(m.Name) || len(words) == 1 {
				if m.Stale = has("lose"); !m.Stale {
					m.Answer = rotation.Answer{Step: w.trust.Step().ID, Unfinished: strings.TrimPrefix(words[0], "ack")}
				}
			}
		}
	}
	stored, _ := json.Marshal(w.trust)
	var read rotation.Trust
	if err := json.Unmarshal(stored, &read); err != nil {
		t.Fatal(err)
	}
	w.trust, _ = read.Advance(w.members, w.now)
	return err
}

func (w *world) String() string {
	t := w.trust
	text := fmt.Sprintf("%s %s", t.Rotation.Phase, t.Signer.Root)
	if t.Other != nil {
		text += "+" + string(t.Other.Root)
	}
	for _, key := range t.Withdrawn() {
		text += "-" + string(key[:1])
	}
	missing, hold := t.Waiting(w.members, w.now)
	for _, m := range missing {
		text += " " + m.Name
	}
	if hold != nil {
		text += " hold"
	}
	return text
}

func TestScenarios(t *testing.T) {
	t.Parallel()
	data, err := os.ReadFile("testdata/scenarios.txt")
	if err != nil {
		t.Fatal(err)
	}
	var w *world
	for i, line := range strings.Split(string(data), "\n") {
		command, want, ok := strings.Cut(line, " => ")
		if !ok {
			w = newWorld()
			continue
		}
		var got any = w
		if err := w.do(t, command); err != nil {
			got = err
		}
		if fmt.Sprint(got) != want {
			t.Errorf("line %d: %s: got %s", i+1, line, got)
		}
	}
}

// Whatever operators do, and however late hosts hear of it, every host trusts the leaf of every other.
func TestHostsAlwaysTrustEachOther(t *testing.T) {
	t.Parallel()
	for seed := range uint64(30) {
		random, w := rand.New(rand.NewPCG(seed, 0)), newWorld()
		w.members = w.members[1:]
		roots, leaves := []string{"A", "A", "A"}, []string{"A", "A", "A"}
		for range 300 {
			i := random.IntN(3)
			command := []string{"start " + string(rune('A'+random.IntN(26))), "abort", "wait 1h", "lose", "renew", "ack"}[min(random.IntN(12), 5)]
			if command == "renew" || command == "ack" && w.trust.Step().Leaving == authority(leaves[i]).Key {
				leaves[i] = string(w.trust.Signer.Root)
			}
			if command == "ack" {
				if roots[i] = string(w.trust.Signer.Root); w.trust.Other != nil {
					roots[i] += string(w.trust.Other.Root)
				}
			}
			_ = w.do(t, command+" "+w.members[i].Name) // many do not fit the state
			for _, leaf := range leaves {
				if slices.ContainsFunc(roots, func(trusted string) bool { return !strings.Contains(trusted, leaf) }) {
					t.Fatalf("seed %d, %s: leaves %v, roots %v", seed, w, leaves, roots)
				}
			}
		}
		if w.trust.Serial < 10 {
			t.Errorf("seed %d: only %d steps", seed, w.trust.Serial)
		}
	}
}
