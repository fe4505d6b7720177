package meshpb

import (
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Reason is the machine-readable reason why a server rejected a call. Each rejection has one. The gRPC status message is the human-readable
// equivalent.
type Reason string

// The reasons. The first group applies to Join.
const (
	ReasonTokenUnknown Reason = "TOKEN_UNKNOWN"    // no such token: mistyped, deleted, or from another cluster
	ReasonTokenUsed    Reason = "TOKEN_USED"       // by another key
	ReasonTokenExpired Reason = "TOKEN_EXPIRED"    //
	ReasonTokenNode    Reason = "TOKEN_OTHER_NODE" // created for another node name
	ReasonClock        Reason = "CLOCK_OFF"        // the server's clock is before the token's creation
	ReasonNameInUse    Reason = "NAME_IN_USE"      // another machine joined under this name
	ReasonNotStale     Reason = "NAME_NOT_STALE"   // the host may take over the name, but not yet
	ReasonProof        Reason = "PROOF_REFUSED"    // the host's proof doesn't satisfy its join rule
	ReasonIssuer       Reason = "ISSUER_AWAY"      // the keys needed to verify the proof are currently unavailable

	ReasonTooOld        Reason = "VERSION_TOO_OLD" // the agent's feature level is too low; also applies to Join
	ReasonNoIdentity    Reason = "NO_IDENTITY"     // no node certificate was presented
	ReasonNodeUnknown   Reason = "NODE_UNKNOWN"    // the node's record was deleted
	ReasonNodeReplaced  Reason = "NODE_REPLACED"   // another machine has taken over the name
	ReasonNodeRevoked   Reason = "NODE_REVOKED"    // an operator has revoked the host's certificates
	ReasonNodeCloned    Reason = "NODE_CLONED"     // another host with the same identity connected first
	ReasonNotPermitted  Reason = "NOT_PERMITTED"   // the node's record does not allow the service
	ReasonNotRegistered Reason = "NOT_REGISTERED"
	ReasonBadRequest    Reason = "BAD_REQUEST"
	ReasonTooMany       Reason = "TOO_MANY" // slow down
	ReasonSuperseded    Reason = "SUPERSEDED"
	ReasonSilent        Reason = "SILENT" // no heartbeat for a whole lease
	ReasonLeft          Reason = "LEFT"
	ReasonStopping      Reason = "STOPPING"
	ReasonNoQuorum      Reason = "NO_QUORUM" // the server has no quorum
	ReasonStore         Reason = "STORE"     // the store refused or could not be reached
)

// reasonDomain distinguishes meshd's error details from those of other software.
const reasonDomain = "meshd"

// serverTime is the key for the server's time in the error details.
const serverTime = "server_time"

// Refuse returns a gRPC status error with a reason and the server's time, so that the caller can detect clock skew.
func Refuse(code codes.Code, reason Reason, message string, now time.Time) error {
	s := status.New(code, message)
	detailed, err := s.WithDetails(&errdetails.ErrorInfo{
		Reason: string(reason), Domain: reasonDomain,
		Metadata: map[string]string{serverTime: now.UTC().Format(time.RFC3339Nano)},
	})
	if err != nil {
		return s.Err()
	}
	return detailed.Err()
}

// ReasonOf returns the reason in a call's error, or "" if it has none. It also returns the server's time, or zero if that is missing.
func ReasonOf(err error) (Reason, time.Time) {
	for _, detail := range status.Convert(err).Details() {
		info, ok := detail.(*errdetails.ErrorInfo)
		if !ok || info.GetDomain() != reasonDomain {
			continue
		}
		at, err := time.Parse(time.RFC3339Nano, info.GetMetadata()[serverTime])
		if err != nil {
			at = time.Time{}
		}
		return Reason(info.GetReason()), at
	}
	return "", time.Time{}
}
