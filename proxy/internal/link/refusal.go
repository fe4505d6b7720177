package link

import (
	"errors"
	"time"

	"github.com/meshd/meshd/proxy/meshlink"
	"github.com/meshd/meshd/proxy/sock"
)

// resettable returns the session of a stream whose link can outlast a reset, or nil.
func resettable(stream Stream) *meshlink.Session {
	kept, ok := stream.(*keptSession)
	if !ok {
		return nil
	}

	return kept.session
}

// RefuseAndKeep ends an inbound session that the application has refused, and keeps its link. If the link doesn't
// support that, it does nothing and returns false.
func RefuseAndKeep(stream Stream, withReceipt bool) bool {
	session := resettable(stream)
	if session == nil {
		return false
	}

	if withReceipt {
		_, _ = session.Write([]byte{ReceiptRefused}) // a disconnected caller doesn't need it
	}

	session.Abort()
	_ = session.Close() // if this fails, so does the release

	return true
}

// survivesRefusal reports whether the link of a stream may be kept after its receipt resulted in err.
func survivesRefusal(stream Stream, err error) bool {
	return errors.Is(err, ErrAppUnavailable) && resettable(stream) != nil
}

// releaseRefused keeps the link of a refused session, unless the destination closes it. That takes a round trip, for
// which the call's next attempt shouldn't wait. The link must be registered, so that a shutdown ends the wait.
func releaseRefused(stream Stream) {
	session := resettable(stream)
	_ = session.SetReadDeadline(time.Now().Add(DoneTimeout)) // if this fails, so does Read

	var nothing [1]byte
	if _, err := session.Read(nothing[:]); !errors.Is(err, meshlink.ErrReset) {
		sock.Reset(session)
		return
	}

	session.Abort()
	stream.Release()
}
