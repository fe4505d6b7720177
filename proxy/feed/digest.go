package feed

import (
	"log/slog"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/proxy/internal/delta"
)

// mismatchParts is the ProxyStatus.Mismatch of a process that accepted a plan but is running different parts.
const mismatchParts = "its configuration differs from the one that its agent sent"

// An Origin identifies the content that a plan was built from. The feed doesn't interpret it: it returns it in ProxyStatus once a process
// runs exactly the parts of that plan.
type Origin struct {
	Stream   uint64
	Position catalog.Position
}

// accepted records that the process has accepted the plan that was sent, and compares what it runs with that plan.
// It reports whether the plan has to be sent again at once. Server.mu is held.
func (s *session) accepted(a *Applied, log *slog.Logger) (again bool) {
	st := &s.status
	st.Refused, st.RefusedPosition = "", a.RefusedPosition
	if a.Digest == s.next.Sum() || a.Digest == s.next.Digest() {
		s.parts, st.Origin, st.Mismatch = s.next, s.nextOrigin, ""
		return false
	}
	// If resending the full plan didn't fix it, wait for the next plan before trying again.
	again = st.Mismatch == ""
	if again {
		log.Error("proxy configuration differs from the one that was sent; resending it in full", slog.String("proxy", st.Proxy), slog.Int("pid", st.PID))
	}
	s.parts, st.Origin, st.Mismatch = delta.Parts{}, Origin{}, mismatchParts
	return again
}
