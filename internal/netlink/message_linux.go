package netlink

import (
	"encoding/binary"
	"errors"
	"iter"

	"golang.org/x/sys/unix"
)

// attributeFlags are the bits of an attribute's type that describe its encoding.
const attributeFlags = unix.NLA_F_NESTED | unix.NLA_F_NET_BYTEORDER

var errTruncated = errors.New("the kernel's netlink message is truncated")

// AppendRequest appends a request with the given type, flags and body to b. The body's size must be a multiple of four.
func AppendRequest(b []byte, kind, flags uint16, body []byte) []byte {
	b = binary.NativeEndian.AppendUint32(b, uint32(unix.SizeofNlMsghdr+len(body))) //nolint:gosec // far below 4 GiB
	b = binary.NativeEndian.AppendUint16(b, kind)
	b = binary.NativeEndian.AppendUint16(b, unix.NLM_F_REQUEST|flags)
	b = binary.NativeEndian.AppendUint64(b, 0) // the sequence number and the port ID

	return append(b, body...)
}

// Parse calls visit with the type and body of each message in a datagram. It fails at a truncated message.
func Parse(datagram []byte, visit func(kind uint16, body []byte)) error {
	for len(datagram) > 0 {
		if len(datagram) < unix.SizeofNlMsghdr {
			return errTruncated
		}

		size, kind := int(binary.NativeEndian.Uint32(datagram)), binary.NativeEndian.Uint16(datagram[4:])
		if size < unix.SizeofNlMsghdr || size > len(datagram) {
			return errTruncated
		}

		visit(kind, datagram[unix.SizeofNlMsghdr:size])
		datagram = skip(datagram, size)
	}

	return nil
}

// Encode returns an attribute with the given type and value, including its padding.
func Encode(kind uint16, value ...byte) []byte {
	size := unix.SizeofNlAttr + len(value)

	attribute := make([]byte, aligned(size))
	binary.NativeEndian.PutUint16(attribute, uint16(size)) //nolint:gosec // callers stay below the protocol's limit of 64 KiB
	binary.NativeEndian.PutUint16(attribute[2:], kind)
	copy(attribute[unix.SizeofNlAttr:], value)

	return attribute
}

// Attributes yields the type and value of each attribute that follows a header of the given size. It stops at a truncated attribute.
func Attributes(body []byte, header int) iter.Seq2[uint16, []byte] {
	return func(yield func(uint16, []byte) bool) {
		for rest := skip(body, header); len(rest) >= unix.SizeofNlAttr; {
			size, kind := int(binary.NativeEndian.Uint16(rest)), binary.NativeEndian.Uint16(rest[2:])
			if size < unix.SizeofNlAttr || size > len(rest) {
				return
			}

			if !yield(kind&^attributeFlags, rest[unix.SizeofNlAttr:size]) {
				return
			}

			rest = skip(rest, size)
		}
	}
}

// Attribute returns the value of the first attribute of a type, or nil. See [Attributes].
func Attribute(body []byte, header int, wanted uint16) []byte {
	for kind, value := range Attributes(body, header) {
		if kind == wanted {
			return value
		}
	}

	return nil
}

// skip returns what follows an item of the given size and its padding.
func skip(b []byte, size int) []byte { return b[min(aligned(size), len(b)):] }

func aligned(size int) int { return (size + unix.NLA_ALIGNTO - 1) &^ (unix.NLA_ALIGNTO - 1) }
