package raftstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/meshd/meshd/internal/failpoint"
	"github.com/meshd/meshd/server/store/raftdisk"
)

// Config sets where an engine stores its state and how it connects to the other members. Dir and ID are required.
type Config struct {
	// Dir is the state directory. It is created with mode 0700 if it does not exist, and rejected if users other than its owner can access it.
	// Only one engine may use it at a time.
	Dir string
	// ID permanently identifies this server. With a different ID, it is a different member.
	ID string
	// Transport connects the members. If it is nil, the server is standalone: it bootstraps its own cluster and needs no network. The engine
	// closes a transport that has a Close method.
	Transport raft.Transport
	// Forward sends a request to Serve on the leader (member id at address) and returns the reply. If its error wraps store.ErrNoLeader,
	// nothing was sent; after any other error, the leader may have executed the request. Without Forward, a member serves only while it is the
	// leader.
	Forward func(ctx context.Context, id, address string, request []byte) (reply []byte, err error)
	// ObserveSync, if set, is called with the duration of each log sync.
	ObserveSync func(time.Duration)

	// HeartbeatTimeout is how long a follower waits for its leader, ElectionTimeout is how long a candidate waits for votes, and LeaderLease
	// is how long a leader continues without a quorum. The first defaults to DefaultTimeout, and the others to the first.
	HeartbeatTimeout time.Duration
	ElectionTimeout  time.Duration
	LeaderLease      time.Duration
	// CommitInterval is the time without a write after which followers are told what is
	// committed, and the interval at which that is repeated. 0 means 10 ms.
	CommitInterval time.Duration

	// SegmentBytes is the size of a log segment. Two segments are preallocated, so that a full disk does not interrupt a write. The default is
	// 64 MiB.
	SegmentBytes int
	// SnapshotEntries is the number of log entries that triggers a snapshot and log compaction, and SnapshotInterval is how often that is
	// checked. TrailingEntries is the number of entries kept for lagging members. They default to 8192, 30 s and 10240.
	SnapshotEntries  uint64
	SnapshotInterval time.Duration
	TrailingEntries  uint64

	free func(dir string) (uint64, error) // see raftdisk.Config; set by tests
}

// standaloneAddress is the address of a server without a Transport.
const standaloneAddress = "local"

func (c Config) withDefaults() Config {
	c.HeartbeatTimeout = cmp.Or(c.HeartbeatTimeout, DefaultTimeout)
	c.ElectionTimeout = cmp.Or(c.ElectionTimeout, c.HeartbeatTimeout)
	c.LeaderLease = cmp.Or(c.LeaderLease, c.HeartbeatTimeout)
	c.CommitInterval = cmp.Or(c.CommitInterval, 10*time.Millisecond)
	c.SegmentBytes = cmp.Or(c.SegmentBytes, 64<<20)
	c.SnapshotEntries = cmp.Or(c.SnapshotEntries, 8192)
	c.SnapshotInterval = cmp.Or(c.SnapshotInterval, failpoint.SnapshotInterval(30*time.Second))
	c.TrailingEntries = cmp.Or(c.TrailingEntries, 10240)
	return c
}

func (c Config) disk() raftdisk.Config {
	return raftdisk.Config{Dir: c.Dir, SegmentBytes: c.SegmentBytes, Free: c.free, ObserveSync: c.ObserveSync}
}

// Validate returns all problems with c, each with its field name. Raft checks the timeouts when it starts.
func (c Config) Validate() error {
	var errs []error
	if c.Dir == "" {
		errs = append(errs, errors.New("no Dir: specify the state directory"))
	}
	if c.ID == "" {
		errs = append(errs, errors.New("no ID: specify this server's ID"))
	}
	if size := c.withDefaults().SegmentBytes; size < raftdisk.MinSegment {
		errs = append(errs, fmt.Errorf("SegmentBytes is %d, but must be at least %d", size, raftdisk.MinSegment))
	}
	return errors.Join(errs...)
}
