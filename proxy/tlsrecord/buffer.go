package tlsrecord

import "github.com/meshd/meshd/proxy/sock"

const (
	headerSize = 5
	// maxPlain is how much a record carries, and maxPayload how long it may be behind its header (RFC
	// 8446 sections 5.1 and 5.2).
	maxPlain   = 1 << 14
	maxPayload = maxPlain + 256
	tagSize    = 16 // of every suite
	// overhead is how much longer than its content a record of ours is: header, type and tag.
	overhead = headerSize + 1 + tagSize
	// largeCount is how many records a large buffer holds: fewer system calls for much data.
	largeCount = 4
	// hugeCount is the same for a caller that itself reads or writes more than that at a time.
	hugeCount = 8
)

var (
	readBuffers       = sock.BufferPool{Size: headerSize + maxPayload}
	largeReadBuffers  = sock.BufferPool{Size: largeCount * (headerSize + maxPayload)}
	hugeReadBuffers   = sock.BufferPool{Size: hugeCount * (headerSize + maxPayload)}
	writeBuffers      = sock.BufferPool{Size: maxPlain + overhead}
	largeWriteBuffers = sock.BufferPool{Size: largeCount * (maxPlain + overhead)}
	hugeWriteBuffers  = sock.BufferPool{Size: hugeCount * (maxPlain + overhead)}
)
