package splice

import (
	"sync/atomic"
	"time"
)

// fromClient is the bit of Usage.last that is set if the most recent data came from the client.
const fromClient = 1

// Usage tracks the traffic of a TCP session without parsing it. The Owner updates it once per read, and any goroutine may read it.
type Usage struct {
	// last is the connection's age when data was last read, in nanoseconds, with fromClient as the lowest bit. Both are in one word so
	// that a reader never combines the time of one write with the direction of another.
	last atomic.Int64
	// Open is set while the session is forwarding. Once it is set, the fields that describe the connection no longer change.
	Open           atomic.Bool
	Sent, Received atomic.Int64 // bytes from and to the client

	// ClientEnded is set after the client's FIN has been forwarded, and ServerEnded before the server's is.
	ClientEnded, ServerEnded atomic.Bool
}

// Touch records activity that isn't a client's data, at the given connection age.
func (u *Usage) Touch(age time.Duration) {
	u.last.Store(int64(age) &^ fromClient)
}

// LastWrite returns how long before age either side last sent data, and whether that side was the client, which may then be waiting for
// a response. Data counts when the proxy reads it, so it may not have been delivered yet.
func (u *Usage) LastWrite(age time.Duration) (idle time.Duration, byClient bool) {
	last := u.last.Load()
	return age - time.Duration(last&^fromClient), last&fromClient != 0
}

// ClientWrote records n bytes from the client at the given connection age.
func (u *Usage) ClientWrote(age time.Duration, n int64) {
	u.last.Store(int64(age) | fromClient)
	u.Sent.Add(n)
}

// ServerWrote records n bytes from the server at the given connection age. If they are the first since the client wrote, it returns the
// time since the client's last write.
func (u *Usage) ServerWrote(age time.Duration, n int64) (responseTime time.Duration, isResponse bool) {
	before := u.last.Swap(int64(age) &^ fromClient)
	u.Received.Add(n)
	took := int64(age) - before&^fromClient
	if before&fromClient == 0 || took < 0 { // negative if both sides wrote at once
		return 0, false
	}
	return time.Duration(took), true
}
