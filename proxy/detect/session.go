package detect

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strings"
	"unicode"

	"github.com/meshd/meshd/proxy/http1"
)

const (
	// maxOpening is how much of a client's opening a Session keeps. It exceeds the longest request line that Python reads.
	maxOpening = 65 << 10
	// pythonSpaces are the bytes that Python's http.server takes for spaces. Other servers accept a subset.
	pythonSpaces = " \t\n\v\f\r\x1c\x1d\x1e\x1f\x85\xa0"
	httpVersion  = "HTTP/"
)

// guardedFields are the headers that state a caller's identity, and the one that would hide them behind an upgrade to HTTP/2.
var guardedFields = [...]string{"mesh-source", "x-forwarded-client-cert", "http2-settings"}

type phase uint8

const (
	// phaseFirstLine lasts until the end of the first line that isn't blank.
	phaseFirstLine phase = iota
	// phaseSecondLine follows a line such as "GET /a", which is a Redis command unless a header follows. Node.js and Python read
	// headers even after a request line without a version.
	phaseSecondLine
	// phaseGuard follows an opening that isn't HTTP, but that some HTTP server might accept, as Node.js accepts RTSP. Only one of the
	// guardedFields then makes the session HTTP.
	phaseGuard
	phaseDecided
)

// A Session finds out whether an HTTP server could read a TCP session as HTTP. Unlike Of, it follows the most lenient servers, and never
// concludes from a prefix that a request can't follow. The result doesn't depend on timing, or on how the client's data is split.
//
// It is safe to forward data as long as the result is Undecided: such data has no complete request with an identity header. So
// protocols that merely resemble HTTP never wait. The zero value is ready to use.
type Session struct {
	phase    phase
	protocol Protocol

	opening    []byte // from the start of the first line; nil once it can't be replayed
	checked    int    // how much of opening has been searched
	secondLine int    // its offset in opening
	sawVersion bool

	line      [len("x-forwarded-client-cert")]byte // in phaseGuard: the start of the current line, normalized
	lineSize  int
	responded bool
	isHTTP2   bool // the server has sent its settings
}

// FromClient inspects the client's next bytes, and returns Undecided, Opaque, HTTP1 or HTTP2. Only Undecided ever changes. It doesn't
// retain data.
func (s *Session) FromClient(data []byte) Protocol {
	if s.phase == phaseGuard {
		s.guard(data)
	}
	if s.phase >= phaseGuard {
		return s.protocol
	}

	if len(s.opening) == 0 {
		data = data[countSpaces(data):] // nginx and Node.js skip any number of blank lines
	}
	if end := bytes.IndexByte(data, '\n'); len(s.opening) == 0 && end >= 0 && !mayBeRequestLine(data[:end]) {
		s.decide(Opaque) // most protocols get here, without a copy
		return s.protocol
	}

	s.opening = append(s.opening, data...)
	head := s.opening[:min(len(s.opening), maxOpening)]

	if s.phase == phaseFirstLine {
		s.readFirstLine(head)
	}
	if s.phase == phaseSecondLine {
		s.readSecondLine(head)
	}
	if s.phase == phaseFirstLine && len(head) == maxOpening {
		if http1.IsToken(firstWords(head, " ")[0]) { // Go reads request lines of up to 1 MiB
			s.startGuard()
		} else {
			s.decide(Opaque)
		}
	}

	return s.protocol
}

// FromServer inspects the server's next bytes, and reports whether to forward them. Anything but HTTP shows that the server isn't an
// HTTP server, which makes the session Opaque.
//
// An HTTP/2 server may send its settings before the client has spoken. They aren't forwarded, because the client must get the
// settings of whichever server ends up serving it.
func (s *Session) FromServer(data []byte) (forward bool) {
	if s.phase == phaseDecided || s.responded {
		return true
	}

	if s.isHTTP2 || s.phase == phaseFirstLine && strings.HasPrefix(preface, string(s.opening)) && isServerPreface(data) {
		s.isHTTP2 = true
		return false
	}

	s.responded = true
	if n := min(len(data), len(httpVersion)); string(data[:n]) != httpVersion[:n] {
		s.decide(Opaque)
	}

	return true
}

// Protocol returns the result so far.
func (s *Session) Protocol() Protocol { return s.protocol }

// Opening returns everything that the client of an HTTP session has sent, except for leading blank lines. It returns nil if the
// session can't be served from its start, because it isn't valid HTTP or the server has already responded.
func (s *Session) Opening() []byte {
	if s.responded || !s.protocol.HTTP() {
		return nil
	}

	return s.opening
}

func (s *Session) decide(p Protocol) {
	s.phase, s.protocol = phaseDecided, p
	if !p.HTTP() {
		s.opening = nil
	}
}

func (s *Session) readFirstLine(head []byte) {
	from := s.checked
	s.checked = len(head)

	line, ended := head, false
	if end := bytes.IndexByte(head[from:], '\n'); end >= 0 {
		line, ended = head[:from+end], true
	}

	// Don't wait for the end of the line: a server may act on what it has when its connection is closed.
	const version = " " + httpVersion
	if from = max(0, from-len(version)); !s.sawVersion {
		if at := bytes.Index(line[from:], []byte(version)); at >= 0 {
			s.sawVersion = true
			if s.decideIfRequest(line[:from+at+len(version)]) {
				return
			}
		}
	}

	switch {
	case !ended, s.decideIfRequest(line):
	case isVersionless(line):
		s.phase, s.secondLine, s.checked = phaseSecondLine, len(line)+1, len(line)+1
	case hasVersion(line):
		s.startGuard()
	default:
		s.decide(Opaque)
	}
}

// decideIfRequest decides on HTTP if a line starts with a method, a target and an HTTP version.
func (s *Session) decideIfRequest(line []byte) bool {
	isRequest := func(spaces string) bool {
		words := firstWords(line, spaces)
		return http1.IsToken(words[0]) && bytes.HasPrefix(words[2], []byte(httpVersion))
	}

	switch {
	case !isRequest(" ") && !isRequest(pythonSpaces):
		return false
	case bytes.HasPrefix(line, []byte("PRI * "+httpVersion)):
		s.decide(HTTP2)
	default:
		s.decide(HTTP1)
	}

	return true
}

// readSecondLine decides on HTTP if Python would take the line for a header, or would skip it and look for more.
func (s *Session) readSecondLine(head []byte) {
	for ; s.checked < len(head); s.checked++ {
		name := head[s.secondLine:s.checked]

		switch c := head[s.checked]; {
		case c == ':', len(name) == 0 && (c == ' ' || c == '\t'), c == ' ' && string(name) == "From":
			s.decide(HTTP1)
			return
		case c <= ' ' || c > '~':
			s.startGuard()
			return
		}
	}

	if len(head) == maxOpening { // the server may read a header that is too long to check
		s.decide(HTTP1)
	}
}

func (s *Session) startGuard() {
	opening := s.opening
	s.phase, s.opening = phaseGuard, nil
	s.guard(opening)
}

// guard decides on HTTP if a line starts with one of the guardedFields, in any spelling that an application might accept.
func (s *Session) guard(data []byte) {
	for len(data) > 0 {
		if s.lineSize == len(s.line) {
			end := bytes.IndexAny(data, "\r\n")
			if end < 0 {
				return
			}
			data = data[end:]
		}

		c := data[0]
		data = data[1:]

		switch {
		case c == '\r' || c == '\n':
			s.lineSize = 0
			continue
		case c == '_' || c == '.':
			c = '-'
		case 'A' <= c && c <= 'Z':
			c += 'a' - 'A'
		}

		s.line[s.lineSize] = c
		s.lineSize++

		if slices.Contains(guardedFields[:], string(s.line[:s.lineSize])) {
			s.decide(HTTP1)
			return
		}
	}
}

func mayBeRequestLine(line []byte) bool {
	return len(line) >= maxOpening || hasVersion(line) || isVersionless(line)
}

// isVersionless reports whether a line is an HTTP/0.9 request to Python, which accepts any target, or to Node.js, which accepts
// other methods than GET.
func isVersionless(line []byte) bool {
	if words := firstWords(line, pythonSpaces); string(words[0]) == "GET" && words[1] != nil && words[2] == nil {
		return true
	}

	words := firstWords(line, " \r")
	isMethod := http1.IsToken(words[0]) && !bytes.ContainsFunc(words[0], unicode.IsLower)
	isTarget := bytes.IndexAny(words[1], "/*") == 0 || bytes.Contains(words[1], []byte("://")) || string(words[0]) == "CONNECT"

	return isMethod && isTarget && words[1] != nil && words[2] == nil
}

// hasVersion reports whether any word but the first starts with a protocol name that an HTTP server accepts.
func hasVersion(line []byte) bool {
	for i, c := range line {
		if !isSpace(c) {
			continue
		}

		for _, name := range [...]string{"http/", "rtsp/", "ice/"} {
			if rest := line[i+1:]; len(rest) >= len(name) && http1.EqualFold(rest[:len(name)], name) {
				return true
			}
		}
	}

	return false
}

// firstWords splits a line at runs of the given bytes. Missing words are nil.
func firstWords(line []byte, spaces string) (words [3][]byte) {
	start, count := 0, 0

	for i := 0; i <= len(line) && count < len(words); i++ {
		if i < len(line) && strings.IndexByte(spaces, line[i]) < 0 {
			continue
		}

		if i > start {
			words[count] = line[start:i]
			count++
		}
		start = i + 1
	}

	return words
}

func isSpace(c byte) bool { return (c <= ' ' || c > '~') && strings.IndexByte(pythonSpaces, c) >= 0 }

func countSpaces(data []byte) int {
	n := 0
	for n < len(data) && isSpace(data[n]) {
		n++
	}

	return n
}

// isServerPreface reports whether data is a SETTINGS frame, followed by any other whole frames for the connection (RFC 9113, section 3.4).
func isServerPreface(data []byte) bool {
	const (
		headerSize  = 9
		settingSize = 6
		settings    = "\x04\x00" // the frame's type and flags
	)

	for first := true; len(data) >= headerSize; first = false {
		size, stream := int(binary.BigEndian.Uint32(data)>>8), binary.BigEndian.Uint32(data[5:])

		isSettings := string(data[3:5]) == settings && size%settingSize == 0
		if first && !isSettings || stream != 0 || headerSize+size > len(data) {
			return false
		}

		if data = data[headerSize+size:]; len(data) == 0 {
			return true
		}
	}

	return false
}
