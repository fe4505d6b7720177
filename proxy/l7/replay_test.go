package l7_test

import (
	"testing"

	"github.com/meshd/meshd/proxy/l7"
)

// unended is a body that has three bytes at a time, and never says that they are the last.
type unended struct{ l7.Body }

func (unended) Next(int, l7.Waker) ([]byte, error) { return []byte("abc"), nil }
func (unended) Blocking() bool                     { return false }
func (unended) Cancel(l7.Reason)                   {}

func TestReplayIsCompleteAtItsDeclaredLength(t *testing.T) {
	t.Parallel()
	for length, want := range map[int64][2]bool{6: {false, true}, 7: {}, -1: {}} {
		var body l7.Replay
		body.Begin(unended{}, length)
		for part, complete := range want {
			if _, err := body.Next(l7.MaxReplay, nil); err != nil || body.Complete() != complete {
				t.Errorf("length %d, after part %d: complete is %t, %v; want %t", length, part+1, body.Complete(), err, complete)
			}
		}
		body.End()
	}
}
