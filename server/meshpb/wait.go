package meshpb

import "time"

const (
	// WaitHeader is the gRPC metadata of a Sync call that asks a server without a quorum to wait for one before it
	// rejects the call. Its value is a duration, such as "2.5s".
	WaitHeader = "mesh-wait"
	// MaxWait is the longest that a server waits.
	MaxWait = 5 * time.Second
)
