// Package failpoint makes this program fail on purpose, so that the fault suite can see what
// a crash at the wrong moment does. A build with the tag "fault" fails at a named point
// ([Point], [Err]) if the environment says so. In every other build the functions are
// empty.
//
// MESH_FAILPOINT=name=action[:n][,…] arms failpoints. When the point is reached for the
// n-th time (by default, the first), the process panics (panic), ends at once without any
// clean-up, as if killed (exit), or stops that goroutine for good (hang). With the action
// error, Err returns an error from the n-th time on. [Check] refuses names that do not
// exist.
//
// MESH_SNAPSHOT_INTERVAL=1s sets how often a server checks whether its log has grown
// enough to be cut, so that a test does not have to wait for that.
package failpoint

// Environment variables that a build with the tag "fault" reads.
const (
	EnvPoints           = "MESH_FAILPOINT"
	EnvSnapshotInterval = "MESH_SNAPSHOT_INTERVAL"
)

// Failpoints. "Before" is before anything of the step has happened; "after" is when it is
// complete and durable, but not reported yet.
const (
	LogWriteBefore        = "log-write-before"        // entries of the log
	LogWriteAfter         = "log-write-after"         //
	FsyncBefore           = "fsync-before"            // of a file of the log: bytes are written, not yet synced
	FsyncAfter            = "fsync-after"             //
	VoteBefore            = "vote-before"             // Raft's term and vote
	VoteAfter             = "vote-after"              //
	ApplyBefore           = "apply-before"            // a committed entry to the state
	ApplyAfter            = "apply-after"             //
	SnapshotWriteBefore   = "snapshot-write-before"   // a saved state
	SnapshotWriteMiddle   = "snapshot-write-middle"   // its bytes are written, it is not complete
	SnapshotWriteAfter    = "snapshot-write-after"    //
	SnapshotInstallBefore = "snapshot-install-before" // a saved state that comes from the leader or from the disk
	SnapshotInstallAfter  = "snapshot-install-after"  //
	TruncateBefore        = "truncate-before"         // the removal of entries from the log
	TruncateAfter         = "truncate-after"          //
	CASignBefore          = "ca-sign-before"          // the signature of a certificate
	CASignAfter           = "ca-sign-after"           //
	KeyWriteBefore        = "key-write-before"        // a private key to the store or to a file
	KeyWriteAfter         = "key-write-after"         //
	KeyActivateBefore     = "key-activate-before"     // a rotation of the cluster key makes the new key active
	KeyActivateAfter      = "key-activate-after"      //
	KeyAdoptBefore        = "key-adopt-before"        // a server notes the new key on its disk
	KeyAdoptAfter         = "key-adopt-after"         // its audit log still has the old key
	KeyAuditAfter         = "key-audit-after"         // its audit log has the new key, which is not noted yet
	KeyRewrapAfter        = "key-rewrap-after"        // one record is wrapped under the new key
	KeyRetireBefore       = "key-retire-before"       // the old key is retired
	KeyRetireAfter        = "key-retire-after"        //
)

// Points returns the names of all failpoints.
func Points() []string {
	return []string{
		LogWriteBefore, LogWriteAfter, FsyncBefore, FsyncAfter, VoteBefore, VoteAfter, ApplyBefore, ApplyAfter,
		SnapshotWriteBefore, SnapshotWriteMiddle, SnapshotWriteAfter, SnapshotInstallBefore, SnapshotInstallAfter,
		TruncateBefore, TruncateAfter, CASignBefore, CASignAfter, KeyWriteBefore, KeyWriteAfter,
		KeyActivateBefore, KeyActivateAfter, KeyAdoptBefore, KeyAdoptAfter, KeyAuditAfter, KeyRewrapAfter, KeyRetireBefore, KeyRetireAfter,
	}
}
