package meshlink

// frameRetire has no content, and receivers ignore it. Its presence in the socket is the message.
const frameRetire = 0x8f

// AnnounceRetirement keeps the caller from reusing an idle HTTP/1 link, because pools discard a connection that has unread bytes. A request
// that is already in transit isn't affected. It never blocks, and any goroutine may call it.
func (l *Link) AnnounceRetirement() {
	l.conn.TryPostFrame([]byte{frameRetire})
}
