package view

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/meshd/meshd/server/meshpb"
)

func TestDeadServerDoesNotHideARefusal(t *testing.T) {
	v := &View{cfg: Config{Log: slog.New(slog.DiscardHandler)}, failures: map[string]string{}}
	v.recordFailure("s1", meshpb.Refuse(codes.PermissionDenied, meshpb.ReasonNodeRevoked, "revoked", time.Now()))
	for range 2 {
		v.recordFailure("s2", errors.New("down"))
		if strings.Count(v.failure, "revoked") != 1 {
			t.Errorf("got %q, want the refusal once", v.failure)
		}
	}
	v.setConnection(&Connection{})
	v.recordFailure("s2", errors.New("down"))
	if v.failure != "s2: down" {
		t.Errorf("after a connection: got %q", v.failure)
	}
}
