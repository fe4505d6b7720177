// Package roles finds the holders of instance roles when the servers can't. A caller's Tracker probes every instance of a service over
// mutual TLS, ranks their claims, and rewrites the plan's endpoints. The Tracker on each instance's host responds. DESIGN.md has the
// safety argument.
//
// A probe is one byte on a connection that has negotiated ALPN. The response is a Claim, as one line of JSON.
package roles

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/meshd/meshd/catalog"
)

// ALPN is the application protocol of role probes on the mesh port.
const ALPN = "mesh-role"

const (
	// probeInterval is the pause between two probes of an instance, unless probeSpacing requires a longer one.
	probeInterval = time.Second
	// probeSpacing limits a proxy to 200 probes per second.
	probeSpacing = 5 * time.Millisecond
	// probeTimeout limits a probe, including its handshake. It leaves the destination time to give up on its agent.
	probeTimeout = agentTimeout + time.Second
	// maxLinkAge is how long one connection carries probes.
	maxLinkAge   = time.Minute
	maxClaimSize = 1024
)

var errInvalidClaim = errors.New("invalid role claim")

// Rank is the strength of the evidence for a claim. The values are part of the protocol.
type Rank int

// The ranks, from the weakest.
const (
	// Frozen is a last known role that nothing is checking.
	Frozen Rank = 1
	// Current is a role that a running agent has checked.
	Current Rank = 2
	// Confirmed is a current role that connected servers have accepted.
	Confirmed Rank = 3
)

// Claim is an instance's response to a probe. It has no timestamp, because hosts' clocks can't be compared.
type Claim struct {
	Node     string `json:"node"`
	Instance string `json:"instance"`
	// Role is empty if the instance has none.
	Role string `json:"role,omitempty"`
	Rank Rank   `json:"rank"`
	// Healthy has no meaning in a frozen claim.
	Healthy bool `json:"healthy,omitzero"`
}

// ReadClaim reads and validates the response to one probe. It may discard bytes that follow the response.
func ReadClaim(r io.Reader) (Claim, error) {
	line, err := bufio.NewReaderSize(r, maxClaimSize).ReadSlice('\n')
	if err != nil {
		return Claim{}, fmt.Errorf("read a role claim: %w", err)
	}

	var claim Claim
	if err := json.Unmarshal(line, &claim); err != nil {
		return Claim{}, fmt.Errorf("%w: %w", errInvalidClaim, err)
	}

	if claim.Rank < Frozen || claim.Rank > Confirmed {
		return Claim{}, fmt.Errorf("%w: unknown rank %d", errInvalidClaim, claim.Rank)
	}

	if claim.Role != "" && catalog.CheckLabel(claim.Role) != nil {
		return Claim{}, fmt.Errorf("%w: malformed role %q", errInvalidClaim, claim.Role)
	}

	return claim, nil
}
