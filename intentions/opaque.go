package intentions

import (
	"slices"
	"strings"
)

// OpaquePath is HTTPRequest.Path for a path of which Opaque holds. No real path has a "?". An intention that tells paths apart denies it
// with ReasonPath, unless a rule for all paths decides before the path matters.
const OpaquePath = "/?"

// Opaque reports whether ReadPath refuses a path only for bytes that are encoded twice, encoded control bytes, or encoded text that is
// not UTF-8. Names of files and keys of objects have those. Nobody can say which rule such a path meets, but it may pass where all paths
// are treated alike. Backslashes, NUL and overlong forms of UTF-8 pass nowhere.
func Opaque(path string) bool {
	masked := make([]byte, 0, len(path))
	for i := 0; i < len(path); i++ {
		switch c := encodedAt(path, i); {
		case overlong(c, encodedAt(path, i+3)):
			return false
		case c == '%', c > 0 && c < ' ', c >= 0x7f:
			masked = append(masked, '_')
			i += 2
		default:
			masked = append(masked, path[i])
		}
	}
	if _, _, err := ReadPath(string(masked)); err != nil {
		return false
	}
	_, _, err := ReadPath(path)
	return err != nil
}

// encodedAt returns the byte whose encoding begins at path[i], 0 if none does.
func encodedAt(path string, i int) byte {
	if i+2 >= len(path) || path[i] != '%' || !isHex(path[i+1]) || !isHex(path[i+2]) {
		return 0
	}
	return unhex(path[i+1])<<4 | unhex(path[i+2])
}

// overlong reports whether two bytes begin a longer spelling of a character than UTF-8 allows.
func overlong(first, second byte) bool {
	const firsts, below = "\xc0\xc1\xe0\xf0\xf8\xfc", "\xc0\xc0\xa0\x90\x88\x84"
	i := strings.IndexByte(firsts, first)
	return i >= 0 && second >= 0x80 && second < below[i]
}

// readsPaths reports whether a rule is about some paths and not about others.
func (e *entry) readsPaths() bool {
	return slices.ContainsFunc(e.rules, func(r rule) bool { return r.readsPath() })
}

func (r *rule) readsPath() bool {
	return r.path.kind != matchAny && (r.path.kind != matchPrefix || r.path.text != "/")
}
