// Package rpcerr builds the gRPC errors that servers return to agents.
package rpcerr

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

// Refuse returns a gRPC status with a reason that agents can act on, and the server's current time.
func Refuse(code codes.Code, reason meshpb.Reason, format string, args ...any) error {
	return meshpb.Refuse(code, reason, fmt.Sprintf(format, args...), time.Now())
}

// FromStore converts a State error to a gRPC status. It returns an existing status unchanged.
func FromStore(log *slog.Logger, err error, doing string) error {
	if _, is := status.FromError(err); is {
		return err // nil, or a refusal from within the transaction
	}
	switch {
	case errors.Is(err, context.Canceled):
		return Refuse(codes.Canceled, meshpb.ReasonStore, "%s: %v", doing, err)
	case errors.Is(err, store.ErrUnknownOutcome), errors.Is(err, store.ErrNoLeader), errors.Is(err, store.ErrNotLeader), errors.Is(err, store.ErrDiskFull),
		errors.Is(err, store.ErrClosed), errors.Is(err, context.DeadlineExceeded):
		return Refuse(codes.Unavailable, meshpb.ReasonStore, "%s: %v", doing, err)
	case errors.Is(err, state.ErrContention):
		return Refuse(codes.Aborted, meshpb.ReasonStore, "%s: %v", doing, err)
	case errors.Is(err, state.ErrFeatureLevel), errors.Is(err, store.ErrTooLarge), errors.Is(err, store.ErrInvalid):
		return Refuse(codes.FailedPrecondition, meshpb.ReasonStore, "%s: %v", doing, err)
	default:
		log.Error("store failed", slog.String("doing", doing), slog.Any("error", err))
		return Refuse(codes.Internal, meshpb.ReasonStore, "%s: the store failed; see the server's log", doing)
	}
}

// Revoked returns the error for a host whose node was revoked.
func Revoked(node string) error {
	return Refuse(codes.PermissionDenied, meshpb.ReasonNodeRevoked,
		"node %s was revoked: a host can join under this name only with a token from %s",
		node, shell.Command("meshctl token join --node %s --replace", node))
}

// CheckAgent returns an error if the feature level in an agent's Hello or join request is too low. Old agents don't know the reason, so
// they keep their identity and state.
func CheckAgent(version string, level int32) error {
	if level >= catalog.MinFeatureLevel {
		return nil
	}

	return Refuse(codes.FailedPrecondition, meshpb.ReasonTooOld,
		"this agent runs version %s, which is too old for the servers: %s", Version(version), catalog.UpgradeAdvice)
}

// Version returns the version that an agent claims, in a form that is safe to print.
func Version(claimed string) string {
	return cmp.Or(terminal.Line(fmt.Sprintf("%.64s", claimed)), "unknown")
}
