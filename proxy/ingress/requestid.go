package ingress

import (
	"encoding/binary"
	"encoding/hex"
	"math/rand/v2"
)

const (
	fieldRequestID = "X-Request-Id"
	maxLoggedID    = 128
)

// setID gives the request an ID unless it has one. A client's own ID is kept, because it may be signed or serve as an idempotency key.
func (r *Request) setID() {
	fields, from := &r.ex.Request.Fields, len(r.scratch)
	if id, _ := fields.Value(fieldRequestID, 0); len(id) > 0 {
		r.ID = r.join(view(id[:min(len(id), maxLoggedID)]))
		return
	}
	r.scratch = appendUUID(r.scratch)
	r.ID = r.scratch[from:]
	fields.Set(bytesOf(fieldRequestID), r.ID)
}

// appendUUID appends a version 4 UUID (RFC 9562, section 5.4) without an allocation or a system call.
func appendUUID(dst []byte) []byte {
	var id [16]byte
	for i := 0; i < len(id); i += 8 {
		binary.LittleEndian.PutUint64(id[i:], rand.Uint64()) //nolint:gosec // a name, not a secret
	}
	id[6], id[8] = id[6]&0x0f|0x40, id[8]&0x3f|0x80
	for _, part := range [...][]byte{id[:4], id[4:6], id[6:8], id[8:10]} {
		dst = append(hex.AppendEncode(dst, part), '-')
	}
	return hex.AppendEncode(dst, id[10:])
}
