package intentions

import (
	"errors"
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/meshd/meshd/internal/abbrev"
)

// ErrTarget is wrapped by the errors of NormalizeTarget, NormalizePath and NormalizeHost. The request must be rejected with status 400.
var ErrTarget = errors.New("ambiguous request target")

// NormalizeTarget splits a request target in origin form ("/path?query") and
// normalizes its path. The query is returned as it was sent, with its "?"; it
// is empty when there is none, so path+query is what to forward. A query with
// spaces, control bytes or "#" is rejected.
func NormalizeTarget(target string) (path, query string, err error) {
	path = target
	if i := strings.IndexByte(target, '?'); i >= 0 {
		path, query = target[:i], target[i:]
		for j := range len(query) {
			if c := query[j]; c <= ' ' || c == 0x7f || c == '#' {
				return "", "", targetError(target, i+j, "invalid character in query string")
			}
		}
	}
	path, err = NormalizePath(path)
	return path, query, err
}

// NormalizePath returns the canonical form of a path that starts with "/" and has no query:
//
//   - percent-encoded unreserved characters (RFC 3986, section 2.3) are
//     decoded once; other percent-encodings are uppercased; bytes that can't
//     appear literally in a path (RFC 3986, section 3.3), including non-ASCII
//     UTF-8, are encoded;
//   - repeated "/" become one, then "." and ".." segments are resolved (RFC
//     3986, section 5.2.4); ".." above the root stays at the root.
//
// It rejects input that applications interpret inconsistently: an encoded "/"; a literal or encoded "\", control byte or NUL; a
// literal space, "#" or "?"; a truncated percent-encoding; invalid UTF-8, including overlong forms; and "." or ".." followed by
// parameters ("/..;x").
//
// NormalizePath is idempotent. It returns an already normalized path unchanged, without allocating.
func NormalizePath(path string) (string, error) {
	has, err := scanPath(path, true)
	if err != nil {
		return "", err
	}
	if has&^shapePercent == 0 {
		return path, nil
	}
	return mergeAndResolve(path, spell(path, false))
}

// A shape is a bit set of the irregularities in a path. The zero value means that the path is already normalized.
type shape uint8

const (
	shapeSpelling     shape = 1 << iota // spell changes it
	shapeSlashes                        // it has segments that are empty, or empty once parameters are removed
	shapeDots                           // it has dot segments, or encoded dots
	shapeEncodedSlash                   // it has encoded slashes
	shapePercent                        // it has encoded percent signs

	// shapeSeveral marks a path that applications may interpret in several ways.
	shapeSeveral = shapeSlashes | shapeDots | shapeEncodedSlash
)

// The classes of bytes in a path.
const (
	classPlain   = iota // is left unchanged
	classSlash          // ends a segment
	classPercent        // starts an encoding
	classEncode         // must be encoded
	classHigh           // is part of a UTF-8 sequence, and must be encoded
	classBad            // is rejected
)

var pathClass = func() (t [256]uint8) {
	for c := range 256 {
		switch {
		case unreserved(byte(c)) || strings.IndexByte("!$&'()*+,;=:@", byte(c)) >= 0: // pchar
			t[c] = classPlain
		case c == '/':
			t[c] = classSlash
		case c == '%':
			t[c] = classPercent
		case c >= 0x80:
			t[c] = classHigh
		case c <= ' ' || c == 0x7f || c == '\\' || c == '#' || c == '?':
			t[c] = classBad
		default: // " < > [ ] ^ ` { | }
			t[c] = classEncode
		}
	}
	return t
}()

// scanPath returns the shape of a path, or an error for any problem that is detectable before decoding. If strict is set, it
// also rejects encoded slashes.
func scanPath(path string, strict bool) (has shape, err error) {
	if path == "" || path[0] != '/' {
		return 0, targetError(path, 0, "a path must start with \"/\"")
	}
	var text utf8Run
	segment := 0 // where the current segment starts
	for i := 0; i < len(path); i++ {
		c := path[i]
		class := pathClass[c]
		if class != classHigh && class != classPercent && text.n > 0 {
			return 0, targetError(path, i, "invalid UTF-8")
		}
		switch class {
		case classPlain:
		case classSlash:
			if i > 0 && path[i-1] == '/' {
				has |= shapeSlashes
			}
			dots, err := checkSegment(path, segment, i)
			if err != nil {
				return 0, err
			}
			has |= dots
			segment = i + 1
		case classPercent:
			v, spelling, err := decodeAt(path, i, strict)
			if err != nil {
				return 0, err
			}
			if v < 0x80 && text.n > 0 || v >= 0x80 && !text.add(v) {
				return 0, targetError(path, i, "invalid UTF-8")
			}
			has |= spelling
			i += 2
		case classHigh:
			if !text.add(c) {
				return 0, targetError(path, i, "invalid UTF-8")
			}
			has |= shapeSpelling
		case classEncode:
			has |= shapeSpelling
		default:
			return 0, targetError(path, i, "invalid character in path")
		}
	}
	if text.n > 0 {
		return 0, targetError(path, len(path)-1, "invalid UTF-8")
	}
	dots, err := checkSegment(path, segment, len(path))
	return has | dots, err
}

// decodeAt decodes the percent-encoding at path[i], and returns the byte and the shape that it adds to the path.
func decodeAt(path string, i int, strict bool) (v byte, has shape, err error) {
	if i+2 >= len(path) || !isHex(path[i+1]) || !isHex(path[i+2]) {
		return 0, 0, targetError(path, i, "incomplete percent-encoding")
	}
	v = unhex(path[i+1])<<4 | unhex(path[i+2])
	if path[i+1] >= 'a' || path[i+2] >= 'a' {
		has = shapeSpelling
	}
	switch {
	case v == '/' && !strict:
		return v, has | shapeEncodedSlash, nil
	case v == '/':
		return 0, 0, targetError(path, i, "encoded slash")
	case v == '\\':
		return 0, 0, targetError(path, i, "encoded backslash")
	case v < ' ' || v == 0x7f:
		return 0, 0, targetError(path, i, "encoded control character")
	case v == '%':
		return v, has | shapePercent, nil
	case v == '.':
		return v, shapeSpelling | shapeDots, nil
	case v == ';' && path[i-1] == '/':
		return v, has | shapeSlashes, nil
	case unreserved(v):
		return v, shapeSpelling, nil
	default:
		return v, has, nil
	}
}

// checkSegment returns the shape of the segment path[from:to]. It rejects a dot segment with parameters.
func checkSegment(path string, from, to int) (has shape, err error) {
	if from >= to || path[from] != '.' {
		if from < to && path[from] == ';' {
			return shapeSlashes, nil
		}
		return 0, nil
	}
	rest := path[from+1 : to]
	if rest != "" && rest[0] == '.' {
		rest = rest[1:]
	}
	if rest == "" {
		return shapeDots, nil
	}
	if rest[0] == ';' || len(rest) >= 3 && (rest[:3] == "%3B" || rest[:3] == "%3b") {
		return 0, targetError(path, from, "dot segment with parameters")
	}
	return 0, nil
}

// spell canonicalizes each byte of a path that scanPath accepted: it decodes unreserved characters, uppercases other
// percent-encodings, and encodes the bytes that require it. With keepDots, encoded dots remain "%2E".
func spell(path string, keepDots bool) []byte {
	b := make([]byte, 0, len(path)+16)
	for i := 0; i < len(path); i++ {
		c := path[i]
		switch pathClass[c] {
		case classPercent:
			c = unhex(path[i+1])<<4 | unhex(path[i+2])
			i += 2
			if unreserved(c) && (c != '.' || !keepDots) {
				b = append(b, c)
			} else {
				b = appendEncoded(b, c)
			}
		case classEncode, classHigh:
			b = appendEncoded(b, c)
		default:
			b = append(b, c)
		}
	}
	return b
}

// mergeAndResolve merges slashes and resolves dot segments in b, in place. path is used only in errors.
func mergeAndResolve(path string, b []byte) (string, error) {
	// out ends in "/" before each segment.
	out := b[:1]
	for from := 1; from <= len(b); {
		to := from
		for to < len(b) && b[to] != '/' {
			to++
		}
		segment := b[from:to]
		switch {
		case len(segment) == 0:
			// merged
		case string(segment) == ".":
		case string(segment) == "..":
			if len(out) > 1 {
				out = out[:len(out)-1]
				for out[len(out)-1] != '/' {
					out = out[:len(out)-1]
				}
			}
		default:
			if segment[0] == '.' {
				if _, err := checkSegment(string(segment), 0, len(segment)); err != nil {
					return "", targetError(path, 0, "dot segment with parameters")
				}
			}
			// out never overtakes from, because it contains only segments that were already read.
			out = append(out, segment...)
			if to < len(b) {
				out = append(out, '/')
			}
		}
		from = to + 1
	}
	return string(out), nil
}

// A utf8Run validates UTF-8 one byte at a time. The zero value is ready to use.
type utf8Run struct {
	b [utf8.UTFMax]byte
	n int // bytes buffered for an incomplete character
}

// add consumes the next byte, which must be at least 0x80, and reports whether the text is still valid UTF-8.
func (u *utf8Run) add(c byte) bool {
	u.b[u.n] = c
	u.n++
	if !utf8.FullRune(u.b[:u.n]) {
		return true
	}
	r, size := utf8.DecodeRune(u.b[:u.n])
	u.n = 0
	return r != utf8.RuneError || size > 1
}

// NormalizeHost returns the canonical form of a Host header or :authority value: lowercase, without a port or trailing dot. An
// IPv6 address keeps its brackets and is formatted according to RFC 5952. An already normalized host is returned unchanged,
// without allocating.
//
// It rejects empty labels, bytes other than letters, digits, "-", "_" and ".", names longer than 253 bytes, zones, user
// information, and non-numeric ports.
func NormalizeHost(host string) (string, error) {
	if strings.HasPrefix(host, "[") {
		return normalizeIPv6(host)
	}
	name := host
	if i := strings.IndexByte(host, ':'); i >= 0 {
		name = host[:i]
		if !isPort(host[i+1:]) {
			return "", targetError(host, i, "the port must be a number between 1 and 65535")
		}
	}
	name = strings.TrimSuffix(name, ".")
	if name == "" || len(name) > 253 {
		return "", targetError(host, 0, "the host must be 1 to 253 bytes long")
	}
	upper := false
	for i := range len(name) {
		switch c := name[i]; {
		case c >= 'a' && c <= 'z' || c >= '0' && c <= '9' || c == '-' || c == '_':
		case c >= 'A' && c <= 'Z':
			upper = true
		case c == '.' && i > 0 && name[i-1] != '.':
		case c == '.':
			return "", targetError(host, i, "empty label in host")
		default:
			return "", targetError(host, i, "invalid character in host")
		}
	}
	if name[len(name)-1] == '.' {
		return "", targetError(host, len(name)-1, "empty label in host")
	}
	if upper {
		name = strings.ToLower(name)
	}
	return name, nil
}

func normalizeIPv6(host string) (string, error) {
	end := strings.IndexByte(host, ']')
	if end < 0 {
		return "", targetError(host, 0, "\"[\" without \"]\"")
	}
	if rest := host[end+1:]; rest != "" && (rest[0] != ':' || !isPort(rest[1:])) {
		return "", targetError(host, end+1, "the port must be a number between 1 and 65535")
	}
	a, err := netip.ParseAddr(host[1:end])
	if err != nil || !a.Is6() || a.Zone() != "" {
		return "", targetError(host, 1, "invalid IPv6 address")
	}
	var buf [64]byte
	text := a.AppendTo(append(buf[:0], '['))
	text = append(text, ']')
	if string(text) == host[:end+1] {
		return host[:end+1], nil
	}
	return string(text), nil
}

func isPort(s string) bool {
	for i := range len(s) {
		if s[i] < '0' || s[i] > '9' {
			return false
		}
	}
	n, err := strconv.ParseUint(s, 10, 16)
	return err == nil && n > 0
}

// A badTarget is an error that wraps ErrTarget.
type badTarget struct {
	text    string
	at      int
	problem string
}

func targetError(text string, at int, problem string) error {
	const shown = 128
	return &badTarget{text: abbrev.Text(text, shown), at: at, problem: problem}
}

// Error returns the input, the byte offset and the problem.
func (e *badTarget) Error() string {
	return fmt.Sprintf("%v: %q, byte %d: %s", ErrTarget, e.text, e.at, e.problem)
}

// Unwrap returns ErrTarget.
func (e *badTarget) Unwrap() error { return ErrTarget }

// TargetProblem briefly describes an error from ReadPath, NormalizePath or NormalizeHost, without quoting any of the request target.
func TargetProblem(err error) string {
	if bad, ok := errors.AsType[*badTarget](err); ok {
		return bad.problem
	}
	return ErrTarget.Error()
}

// problemOf formats an error from NormalizePath for a path that a user wrote.
func problemOf(err error) string {
	if bad, ok := errors.AsType[*badTarget](err); ok {
		return fmt.Sprintf("%q: %s", bad.text, bad.problem)
	}
	return err.Error()
}

func unreserved(c byte) bool {
	return c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '-' || c == '.' || c == '_' || c == '~'
}

func isHex(c byte) bool {
	return c >= '0' && c <= '9' || c >= 'a' && c <= 'f' || c >= 'A' && c <= 'F'
}

func unhex(c byte) byte {
	switch {
	case c <= '9':
		return c - '0'
	case c <= 'F':
		return c - 'A' + 10
	default:
		return c - 'a' + 10
	}
}

func appendEncoded(b []byte, c byte) []byte {
	const hex = "0123456789ABCDEF"
	return append(b, '%', hex[c>>4], hex[c&15])
}
