package intentions

import (
	"slices"
	"strings"
)

// OpaquePath is the value of HTTPRequest.Path when Opaque is true for the path. No real path contains "?". An intention with
// path conditions denies it with ReasonPath, unless a rule for all paths matches first, or it has readings and all are allowed.
const OpaquePath = "/?"

// Opaque reports whether ReadPath rejects a path only because of double encoding, or encoded backslashes, control
// bytes or invalid UTF-8, all of which occur in file names, account names and object keys. Such a path can't be
// matched against rules reliably, but it can be allowed where all paths are treated alike. Literal backslashes, NUL,
// overlong UTF-8, and encoded backslashes combined with dot segments are never allowed.
func Opaque(path string) bool {
	masked := make([]byte, 0, len(path))
	hasBackslash := false
	for i := 0; i < len(path); i++ {
		switch c := encodedAt(path, i); {
		case overlong(c, encodedAt(path, i+3)):
			return false
		case c == '%', c == '\\', c > 0 && c < ' ', c >= 0x7f:
			hasBackslash = hasBackslash || c == '\\'
			masked = append(masked, '_')
			i += 2
		default:
			masked = append(masked, path[i])
		}
	}
	if hasBackslash && mayTraverse(path) {
		return false
	}
	if _, _, err := ReadPath(string(masked)); err != nil {
		return false
	}
	_, _, err := ReadPath(path)
	return err != nil
}

// mayTraverse reports whether an application that treats backslashes as slashes could find a dot segment in path.
// ".." counts at either end of a segment, because applications split segments further, as in "C:..\" and "\..;x".
func mayTraverse(path string) bool {
	plain := make([]byte, 0, len(path))
	for _, c := range decodeAllLayers(path) {
		switch {
		case c == '\\':
			plain = append(plain, '/')
		case c > ' ': // Windows trims spaces from names, and URL parsers drop tabs and newlines
			plain = append(plain, c)
		}
	}
	text := string(plain)
	return strings.Contains(text, "../") || strings.Contains(text, "/..") ||
		strings.Contains(text, "/./") || strings.Contains(text, "/.;") || strings.HasSuffix(text, "/.")
}

// decodeAllLayers percent-decodes path until no encoding is left, in linear time.
func decodeAllLayers(path string) []byte {
	b := make([]byte, 0, len(path))
	for i := range len(path) {
		b = append(b, path[i])
		for n := len(b); n >= 3 && b[n-3] == '%' && isHex(b[n-2]) && isHex(b[n-1]); n = len(b) {
			b = append(b[:n-3], unhex(b[n-2])<<4|unhex(b[n-1]))
		}
	}
	return b
}

// ReadAnyPath is like ReadPath, but returns OpaquePath instead of an error for an opaque path. If that path is merely
// double-encoded, as in "/job/release%252F1.2", it also returns the readings of applications that decode it up to twice.
func ReadAnyPath(path string) (first string, readings *Readings, err error) {
	if first, readings, err = ReadPath(path); err != nil && Opaque(path) {
		return OpaquePath, readDoubleEncoded(path), nil
	}
	return first, readings, err
}

// readDoubleEncoded returns the readings of an opaque path, or nil if they can't all be listed.
func readDoubleEncoded(path string) *Readings {
	if _, err := scanPath(path, false); err != nil || len(path) > maxSeveral {
		return nil
	}
	outer := string(spell(path, true))
	inner, ok := removeLayer(outer)
	if !ok {
		return nil
	}
	// These remove parts of a path, so the result would depend on what an application does between its two decodings.
	if plain := decode(inner, true); strings.Contains(plain, "..") || strings.Contains(plain, ";") || strings.HasPrefix(dropDots(plain), "//") {
		return nil
	}
	between, _ := removeLayer(decode(outer, true))
	readings := &Readings{}
	for _, text := range slices.Compact([]string{outer, inner, between}) {
		some, err := readAll(path, text)
		if readings.all = append(readings.all, some...); err != nil || len(readings.all) > maxReadings {
			return nil
		}
	}
	return readings
}

// removeLayer turns each "%25XX" in a result of spell into "%XX". It returns false if the result is invalid or still double-encoded.
func removeLayer(text string) (string, bool) {
	b := make([]byte, 0, len(text))
	for i := 0; i < len(text); i++ {
		if b = append(b, text[i]); encodedAt(text, i) == '%' && i+4 < len(text) && isHex(text[i+3]) && isHex(text[i+4]) {
			i += 2
		}
	}
	if _, err := scanPath(string(b), false); err != nil {
		return "", false
	}
	text = string(spell(string(b), true))
	return text, !encodedTwice(text)
}

// encodedAt returns the byte that is percent-encoded at path[i], or 0 if there is none.
func encodedAt(path string, i int) byte {
	if i+2 >= len(path) || path[i] != '%' || !isHex(path[i+1]) || !isHex(path[i+2]) {
		return 0
	}
	return unhex(path[i+1])<<4 | unhex(path[i+2])
}

// overlong reports whether two bytes start an overlong UTF-8 sequence.
func overlong(first, second byte) bool {
	const firsts, below = "\xc0\xc1\xe0\xf0\xf8\xfc", "\xc0\xc0\xa0\x90\x88\x84"
	i := strings.IndexByte(firsts, first)
	return i >= 0 && second >= 0x80 && second < below[i]
}

// readsPaths reports whether any rule matches only some paths.
func (e *entry) readsPaths() bool {
	return slices.ContainsFunc(e.rules, func(r rule) bool { return r.readsPath() })
}

func (r *rule) readsPath() bool {
	return r.path.kind != matchAny && (r.path.kind != matchPrefix || r.path.text != "/")
}
