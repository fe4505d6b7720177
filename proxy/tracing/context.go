package tracing

import (
	"bytes"
	"encoding/hex"
	"slices"

	"github.com/meshd/meshd/proxy/http1"
)

// Format is a trace context propagation format, or a set of formats.
type Format uint8

// The formats.
const (
	W3C Format = 1 << iota
	B3
	B3Multi
	Jaeger
)

// Propagators returns the format names in order, as used in OTEL_PROPAGATORS.
func Propagators() []string { return []string{"tracecontext", "b3", "b3multi", "jaeger"} }

// Decision says whether a trace is recorded.
type Decision uint8

// The decisions.
const (
	Undecided Decision = iota
	NotSampled
	Sampled
	Debug // sampled, and backends must not drop the trace
)

// Context is a request's trace context. B3 can carry a decision without IDs, or IDs without a decision.
type Context struct {
	Trace    TraceID
	Parent   SpanID
	Decision Decision

	came   Format // every format present in the request, valid or not
	random bool   // W3C flag: the low bytes of the trace ID are random
}

// A field identifies a header that carries trace context.
type field uint8

const (
	fieldParent field = iota
	fieldB3
	fieldB3Trace
	fieldB3Span
	fieldB3Parent
	fieldB3Sampled
	fieldB3Flags
	fieldJaeger
	noField
)

var (
	nameState = []byte("tracestate")
	known     = [noField]struct {
		name   []byte
		format Format
	}{
		fieldParent:    {[]byte("traceparent"), W3C},
		fieldB3:        {[]byte("b3"), B3},
		fieldB3Trace:   {[]byte("x-b3-traceid"), B3Multi},
		fieldB3Span:    {[]byte("x-b3-spanid"), B3Multi},
		fieldB3Parent:  {[]byte("x-b3-parentspanid"), B3Multi},
		fieldB3Sampled: {[]byte("x-b3-sampled"), B3Multi},
		fieldB3Flags:   {[]byte("x-b3-flags"), B3Multi},
		fieldJaeger:    {[]byte("uber-trace-id"), Jaeger},
	}
)

// fieldOf runs for every header of every request, so it rules out most names by their length and a single byte.
func fieldOf(name []byte) field {
	switch n := len(name); {
	case n == 2, n == 11 && name[0]|0x20 == 't', n == 13 && name[0]|0x20 == 'u', n >= 10 && name[3] == '3':
		for f := range noField {
			if http1.EqualFold(name, known[f].name) {
				return f
			}
		}
	}
	return noField
}

// Extract reads a request's trace context. If several formats are present, the first valid one with IDs wins. It does not allocate.
func (s *Sampler) Extract(fields http1.Fields) Context {
	for i := range fields {
		if fieldOf(fields[i].Name) != noField {
			return s.extract(fields[i:])
		}
	}
	return Context{}
}

func (s *Sampler) extract(fields http1.Fields) (found Context) {
	var values [noField][]byte
	for i := range fields {
		f := fieldOf(fields[i].Name)
		if f == noField {
			continue
		}
		if found.came |= known[f].format; values[f] == nil {
			values[f] = fields[i].Value
		} else if f == fieldParent && !bytes.Equal(values[f], fields[i].Value) {
			values[f] = values[f][:0] // W3C does not define which duplicate wins
		}
	}
	for _, format := range s.order {
		c, ok := Context{came: found.came}, false
		switch format & found.came {
		case W3C:
			ok = c.readW3C(values[fieldParent])
		case B3:
			ok = c.readB3(values[fieldB3])
		case B3Multi:
			ok = c.readB3Multi(&values)
		case Jaeger:
			ok = c.readJaeger(values[fieldJaeger])
		}
		if ok && !c.Trace.IsZero() {
			return c
		}
		if ok && found.Decision == Undecided {
			found = c
		}
	}
	return found
}

// readW3C reads VERSION-TRACE-PARENT-FLAGS. A later version may add more (W3C Trace Context, section 3.2).
func (c *Context) readW3C(v []byte) bool {
	const length = 55
	var version, flags [1]byte
	if len(v) < length || v[2] != '-' || v[35] != '-' || v[52] != '-' || !readHex(version[:], v[:2]) || !readHex(flags[:], v[53:length]) {
		return false
	}
	if version[0] == 0xff || len(v) > length && (version[0] == 0 || v[length] != '-') {
		return false
	}
	c.Decision, c.random = NotSampled+Decision(flags[0]&1), flags[0]&2 != 0
	return c.readIDs(v[3:35], v[36:52])
}

// readB3 reads DECISION, or TRACE-SPAN[-DECISION[-PARENT]].
func (c *Context) readB3(v []byte) bool {
	trace, rest, hasIDs := bytes.Cut(v, []byte("-"))
	if !hasIDs {
		c.Decision = b3Decision(v)
		return true
	}
	span, rest, _ := bytes.Cut(rest, []byte("-"))
	decision, _, _ := bytes.Cut(rest, []byte("-"))
	c.Decision = b3Decision(decision)
	return c.readIDs(trace, span)
}

func (c *Context) readB3Multi(values *[noField][]byte) bool {
	if c.Decision = b3Decision(values[fieldB3Sampled]); string(values[fieldB3Flags]) == "1" {
		c.Decision = Debug
	}
	return len(values[fieldB3Trace]) == 0 || c.readIDs(values[fieldB3Trace], values[fieldB3Span])
}

func b3Decision(v []byte) Decision {
	switch string(v) {
	case "0", "false":
		return NotSampled
	case "1", "true":
		return Sampled
	case "d":
		return Debug
	default:
		return Undecided
	}
}

// readJaeger reads TRACE:SPAN:PARENT:FLAGS. Some clients escape the colons as in a URL.
func (c *Context) readJaeger(v []byte) bool {
	colon := []byte(":")
	if i := bytes.IndexByte(v, '%'); i >= 0 && len(v) > i+3 && http1.EqualFold(v[i:i+3], "%3a") {
		colon = v[i : i+3]
	}
	trace, rest, _ := bytes.Cut(v, colon)
	span, rest, _ := bytes.Cut(rest, colon)
	_, rest, _ = bytes.Cut(rest, colon)
	var flags [1]byte
	if !readHex(flags[:], rest) {
		return false
	}
	if c.Decision = NotSampled + Decision(flags[0]&1); flags[0]&3 == 3 {
		c.Decision = Debug
	}
	return c.readIDs(trace, span)
}

func (c *Context) readIDs(trace, span []byte) bool {
	return readHex(c.Trace[:], trace) && readHex(c.Parent[:], span) && !c.Trace.IsZero() && !c.Parent.IsZero()
}

// readHex reads a number whose leading zeros may be missing.
func readHex(dst, text []byte) bool {
	var padded [2 * len(TraceID{})]byte
	missing := 2*len(dst) - len(text)
	if missing < 0 || len(text) == 0 {
		return false
	}
	for i := range missing {
		padded[i] = '0'
	}
	copy(padded[missing:], text)
	_, err := hex.Decode(dst, padded[:2*len(dst)])
	return err == nil
}

// IsHeader reports whether Join or Inject may change the named header.
func IsHeader(name []byte) bool { return fieldOf(name) != noField || http1.EqualFold(name, nameState) }

// Inject makes a recorded span the request's parent. It writes both the configured and the received formats, because a header that kept the
// old parent would make later spans siblings of this span instead of children. The values are appended to buf.
func (s *Sampler) Inject(fields *http1.Fields, buf []byte, c *Context, span SpanID) []byte {
	*fields = slices.DeleteFunc(*fields, func(f http1.Field) bool { return fieldOf(f.Name) != noField })
	add := func(f field, parts ...string) {
		from := len(buf)
		for _, part := range parts {
			buf = append(buf, part...)
		}
		fields.Add(known[f].name, buf[from:])
	}
	trace, id, formats := c.Trace.String(), span.String(), s.written|c.came
	if formats&W3C != 0 {
		add(fieldParent, "00-", trace, "-", id, either(c.random, "-03", "-01"))
	}
	if SpanID(c.Trace[:8]).IsZero() { // a tracer that uses 64-bit IDs may not support longer ones
		trace = trace[16:]
	}
	debug := c.Decision == Debug
	if formats&B3 != 0 {
		add(fieldB3, trace, "-", id, either(debug, "-d", "-1"))
	}
	if formats&B3Multi != 0 {
		add(fieldB3Trace, trace)
		add(fieldB3Span, id)
		add(either(debug, fieldB3Flags, fieldB3Sampled), "1")
	}
	if formats&Jaeger != 0 {
		add(fieldJaeger, trace, ":", id, either(debug, ":0:3", ":0:1"))
	}
	return buf
}

func either[T any](first bool, a, b T) T {
	if first {
		return a
	}
	return b
}
