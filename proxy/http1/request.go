package http1

import (
	"bytes"
	"unicode/utf8"
)

// Request is a parsed request head. The zero value is ready to use, and can parse any number of heads in sequence, reusing the memory
// of its field list. All slices point into the buffer passed to Parse.
type Request struct {
	Method []byte
	// Target is the whole request target. Path and RawQuery are its parts in origin form. For "OPTIONS *", Path is "*".
	Target   []byte
	Path     []byte
	RawQuery []byte
	HasQuery bool
	// Absolute is set if the target was an absolute http or https URL. Its host overrides the Host field (RFC 9112 section 3.2.2).
	Absolute bool
	// Host is the requested host. It is empty if the Host field is empty or, as HTTP/1.0 allows, missing.
	Host []byte
	// Minor is the minor version, 0 or 1.
	Minor uint8
	// Chunked is set if the body is chunked. Otherwise, Length is the body's length, or 0 if there is no Content-Length.
	Chunked bool
	Length  int64
	// HasLength is set if there is a Content-Length field.
	HasLength bool
	// KeepAlive is set if the client wants to reuse the connection.
	KeepAlive bool
	// ExpectContinue is set if the client asks for a 100 response. Clients such as boto3 wait for it even if the body is empty.
	ExpectContinue bool
	// Upgrade is the protocol that the client asks to switch to, as the client spelled it, or nil. It is never HTTP or TLS,
	// because requests after such a switch would bypass policy. A server is allowed to ignore an upgrade.
	Upgrade []byte
	// Fields has every field line as received; see [Request.EndToEnd].
	Fields Fields

	scanned int
	options options
}

// Reset clears the head, but keeps its memory for reuse.
func (r *Request) Reset() { *r = Request{Fields: r.Fields[:0]} }

// Parse parses the head at the start of buf and returns its length. [ErrShort] means that the head is
// valid so far but incomplete: call again with more data appended, in the same buffer or another. Any
// other error is an *[Error]. lim must have its defaults filled in.
func (r *Request) Parse(buf []byte, lim *Limits) (int, error) {
	begin := BlankLine(buf)
	l := lines{buf: buf, lim: lim}
	if err := l.start(begin, &r.scanned); err != nil {
		return 0, err
	}
	r.Reset()
	line, err := l.next(errTargetLong)
	if err != nil {
		return 0, err
	}
	if err := r.requestLine(line); err != nil {
		return 0, err
	}
	if r.Fields, err = l.fields(r.Fields, &r.scanned); err != nil {
		return 0, err
	}
	if err := r.interpret(); err != nil {
		return 0, err
	}
	return l.pos, nil
}

// BlankLine returns the length of the empty line at the start of b, or 0 if there is none. Some
// clients send one after a body, before the next request (RFC 9112 section 2.2).
func BlankLine(b []byte) int {
	if len(b) >= 2 && b[0] == '\r' && b[1] == '\n' {
		return 2
	}
	return 0
}

func (r *Request) requestLine(line []byte) error {
	if len(line) == 0 {
		return errLeadingLine
	}
	first := bytes.IndexByte(line, ' ')
	last := bytes.LastIndexByte(line, ' ')
	if first <= 0 || last == first {
		return errRequestLine
	}
	r.Method, r.Target = line[:first], line[first+1:last]
	if !IsToken(r.Method) {
		return errMethod
	}
	version := line[last+1:]
	switch {
	case string(version) == "HTTP/1.1":
		r.Minor = 1
	case string(version) == "HTTP/1.0":
		r.Minor = 0
	case string(r.Method) == "PRI":
		return errPreface
	case len(version) == 8 && string(version[:5]) == "HTTP/" && version[6] == '.' &&
		'0' <= version[5] && version[5] <= '9' && '0' <= version[7] && version[7] <= '9':
		return errVersion
	default:
		return errVersionSyntax
	}
	return r.parseTarget()
}

// parseTarget accepts origin form, absolute form and OPTIONS *.
func (r *Request) parseTarget() error {
	t := r.Target
	if len(t) == 0 {
		return errRequestLine
	}
	if string(r.Method) == "CONNECT" {
		return errConnect
	}
	if string(t) == "*" {
		if string(r.Method) != "OPTIONS" {
			return errAsterisk
		}
		r.Path = t
		return nil
	}
	if t[0] != '/' {
		var scheme int
		switch {
		case len(t) >= 7 && EqualFold(t[:7], "http://"):
			scheme = 7
		case len(t) >= 8 && EqualFold(t[:8], "https://"):
			scheme = 8
		default:
			return errTargetForm
		}
		r.Absolute = true
		end := bytes.IndexAny(t[scheme:], "/?#")
		if end < 0 {
			end = len(t) - scheme
		}
		r.Host = t[scheme : scheme+end]
		if bytes.IndexByte(r.Host, '@') >= 0 {
			return errUserinfo
		}
		if !ValidHost(r.Host) {
			return errHost
		}
		t = t[scheme+end:]
	}
	return r.splitPath(t)
}

// splitPath separates the path and the query. It percent-encodes non-ASCII text, which curl sends
// as typed. The encoded form means the same, and every server understands it.
func (r *Request) splitPath(t []byte) error {
	path, query := t, []byte(nil)
	for i := range t {
		c := t[i]
		switch {
		case c >= utf8.RuneSelf:
			r.HasQuery = false
			return r.splitPath(encodeHigh(t))
		case chars[c]&isTarget == 0:
			return errTarget
		case c == '#':
			return errFragment
		case c == '?' && !r.HasQuery:
			path, query = t[:i], t[i+1:]
			r.HasQuery = true
		case c == '%' && !r.HasQuery:
			if i+2 >= len(t) || chars[t[i+1]]&isHex == 0 || chars[t[i+2]]&isHex == 0 {
				return errEscape
			}
		}
	}
	if len(path) == 0 {
		path = slash
	}
	r.Path, r.RawQuery = path, query
	return nil
}

// encodeHigh returns t with every byte that is not ASCII percent-encoded.
func encodeHigh(t []byte) []byte {
	const hex = "0123456789ABCDEF"
	out := make([]byte, 0, 3*len(t))
	for _, c := range t {
		if c < utf8.RuneSelf {
			out = append(out, c)
		} else {
			out = append(out, '%', hex[c>>4], hex[c&15])
		}
	}
	return out
}

var slash = []byte("/")

// interpret derives host, framing and connection handling from the fields.
func (r *Request) interpret() error {
	var f framing
	hosts, expects, upgrades := 0, 0, 0
	for i := range r.Fields {
		v := r.Fields[i].Value
		switch r.Fields[i].ID {
		case Host:
			if hosts++; hosts > 1 {
				return errHosts
			}
			if len(v) > 0 && !ValidHost(v) {
				return errHost
			}
			if !r.Absolute {
				r.Host = v
			}
		case ContentLength, TransferEncoding:
			if err := f.field(&r.Fields[i]); err != nil {
				return err
			}
		case Connection:
			r.options.parse(v)
		case Expect:
			if expects++; expects > 1 {
				return errExpects
			}
			if !EqualFold(v, "100-continue") {
				return errExpect
			}
		case Upgrade:
			upgrades++
		case Trailer:
			if err := checkAnnounced(v); err != nil {
				return err
			}
		case Underscored:
			if id := Lookalike(r.Fields[i].Name); id == ContentLength || id == TransferEncoding {
				return ErrUnderscore
			}
		default:
		}
	}
	if hosts == 0 && r.Minor > 0 {
		return errNoHost
	}
	if f.chunked && r.Minor == 0 {
		return errTE10
	}
	if f.chunked && f.hasLength {
		return errLengthAndTE
	}
	r.Chunked, r.Length, r.HasLength = f.chunked, f.length, f.hasLength
	r.KeepAlive = !r.options.close && (r.Minor > 0 || r.options.keepAlive)
	r.ExpectContinue = expects > 0 && r.Minor > 0
	// RFC 9110 section 7.8: without the connection option, and in HTTP/1.0, it means nothing.
	if upgrades > 0 && r.options.upgrade && r.Minor > 0 {
		return r.interpretUpgrade()
	}
	return nil
}

// interpretUpgrade selects the first protocol that is allowed. The others are not
// forwarded, so that the server can't choose one of them.
func (r *Request) interpretUpgrade() error {
	for i := range r.Fields {
		if r.Fields[i].ID != Upgrade {
			continue
		}
		for v := r.Fields[i].Value; len(v) > 0; {
			var item []byte
			item, v = nextItem(v)
			if len(item) == 0 {
				continue
			}
			name, version, versioned := bytes.Cut(item, []byte("/"))
			if !IsToken(name) || versioned && !IsToken(version) {
				return errUpgrade
			}
			if r.Upgrade == nil && !carriesHTTP(name) {
				r.Upgrade = item
			}
		}
	}
	switch {
	case r.Upgrade == nil:
	case r.Chunked:
		return errUpgradeBody
	case !EqualFold(r.Upgrade, "websocket"):
	case string(r.Method) != "GET":
		return errUpgradeMethod
	case r.Length > 0:
		return errUpgradeBody
	}
	return nil
}

// carriesHTTP reports whether HTTP traffic continues after an upgrade to the named protocol.
func carriesHTTP(name []byte) bool {
	return EqualFold(name, "h2c") || EqualFold(name, "h2") || EqualFold(name, "http") || EqualFold(name, "tls")
}

// EndToEnd removes Host and all connection-specific and framing fields in place, including those that Connection
// lists, and returns the rest. It also removes Expect and Upgrade, which r stores separately.
func (r *Request) EndToEnd() Fields {
	r.Fields = r.Fields.endToEnd(r.options.listed)
	return r.Fields
}

// ParsePath checks a target in origin form, which is :path in HTTP/2, and separates path
// and query.
func ParsePath(t []byte) (path, query []byte, hasQuery bool, err error) {
	if len(t) == 0 || t[0] != '/' {
		return nil, nil, false, errTargetForm
	}
	var r Request
	err = r.splitPath(t)
	return r.Path, r.RawQuery, r.HasQuery, err
}
