package traffic

import (
	"cmp"
	"strconv"
	"strings"
)

// cutByte returns the first percent-decoded byte of a nonempty path, and the remainder.
func cutByte(path string) (byte, string) {
	if path[0] == '%' && len(path) >= len("%00") {
		if c, err := strconv.ParseUint(path[1:3], 16, 8); err == nil {
			return byte(c), path[3:]
		}
	}
	return path[0], path[1:]
}

// plainPath percent-decodes a path and merges its repeated slashes.
func plainPath(path string) string {
	plain := make([]byte, 0, len(path))
	for c, last := byte(0), byte(0); path != ""; last = c {
		if c, path = cutByte(path); c != '/' || last != '/' {
			plain = append(plain, c)
		}
	}
	return string(plain)
}

// cutPathPrefix is strings.CutPrefix for a prefix that the path may spell with other encodings, or with more slashes.
func cutPathPrefix(path, prefix string) (rest string, ok bool) {
	for prefix != "" && path != "" {
		var got, want byte
		got, path = cutByte(path)
		if want, prefix = cutByte(prefix); got != want {
			return "", false
		}
		if got == '/' && prefix != "" {
			path = strings.TrimLeft(path, "/")
		}
	}
	return path, prefix == ""
}

// hasDotDotSegment reports whether any path segment is "..", with or without parameters, however the dots and slashes are encoded.
func hasDotDotSegment(path string) bool {
	for c := byte('/'); path != ""; c, path = cutByte(path) {
		if c != '/' {
			continue
		}
		if rest, ok := cutPathPrefix(path, ".."); ok {
			if next, _ := cutByte(cmp.Or(rest, "/")); next == '/' || next == ';' {
				return true
			}
		}
	}
	return false
}
