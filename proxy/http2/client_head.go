package http2

import (
	"crypto/sha1" //nolint:gosec // RFC 6455 section 4.2.2 requires it; no secret depends on it
	"encoding/base64"
	"slices"

	"github.com/meshd/meshd/proxy/hpack"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// maxInterim limits the number of interim heads per response.
const maxInterim = 16

// Errors for rejected responses. They are preallocated, so that a flood doesn't allocate.
var (
	errResponseList    = upstreamError("headers exceed the size limit")
	errResponseName    = upstreamError("header name is not a valid lowercase token")
	errResponseValue   = upstreamError("header value contains a control character")
	errResponsePseudo  = upstreamError("response must start with exactly one pseudo-header, :status")
	errResponseStatus  = upstreamError(":status must be three digits and must not be 101")
	errResponseHop     = upstreamError("response contains a connection-specific HTTP/1.1 header")
	errResponseLengths = upstreamError("content-length must be a single decimal number")
	errResponseInterim = upstreamError("too many interim responses, or an interim response ended the stream")
	errResponseOrder   = upstreamError("response frame received out of order")
	errResponseBody    = upstreamError("body does not match the declared length, or the response must not have a body")
	errResponseSwitch  = upstreamError("unsolicited protocol switch")
)

func upstreamError(detail string) *l7.Error {
	return &l7.Error{Reason: l7.UpstreamProtocol, Status: 502, Detail: detail}
}

// responseHead is a response head or trailer section, along with the memory that its fields point into.
type responseHead struct {
	l7.ResponseHead

	arena       []byte
	accept      [28]byte // sec-websocket-accept
	notSwitched bool     // the 2xx status does not accept an upgrade
}

// clear drops references, and frees the memory of a large head.
func (h *responseHead) clear() {
	if cap(h.arena) > maxKeptArena {
		h.arena = nil
	}
	clear(h.Fields[:cap(h.Fields)])
}

// read decodes one header block (RFC 9113 sections 8.2 and 8.3.2). refused is a stream error, and err is a connection error.
func (h *responseHead) read(d *hpack.Decoder, block []byte, limits hpack.Limits, trailers bool) (refused *l7.Error, err error) {
	h.ResponseHead, h.notSwitched = l7.ResponseHead{Fields: h.Fields[:0], Length: -1}, false
	d.Begin(block, h.arena[:0], limits)
	var f hpack.Field
	for refused == nil && d.Next(&f) {
		refused = h.field(&f, trailers)
	}
	h.arena, err = d.End()
	switch {
	case err != nil && !isListTooLarge(err):
		return nil, err
	case refused != nil:
		return refused, nil
	case err != nil:
		return errResponseList, nil
	case !trailers && h.Status == 0:
		return errResponsePseudo, nil
	}
	return nil, nil
}

func (h *responseHead) field(f *hpack.Field, trailers bool) *l7.Error {
	switch {
	case f.Pseudo == hpack.Status && !trailers && h.Status == 0 && len(h.Fields) == 0 && h.Length < 0:
		return h.setStatus(f.Value)
	case f.Pseudo != hpack.NotPseudo || h.Status == 0 && !trailers:
		return errResponsePseudo
	case f.Flaw == hpack.BadName:
		return errResponseName
	case f.Flaw == hpack.BadValue:
		return errResponseValue
	case trailers:
		if !http1.ForbiddenTrailer(f.ID) { // forbidden trailers are dropped, as in HTTP/1.1
			h.Fields = f.AppendTo(h.Fields)
		}
		return nil
	}
	switch f.ID {
	case http1.Connection, http1.ProxyConnection, http1.KeepAlive, http1.TransferEncoding, http1.Upgrade:
		return errResponseHop
	case http1.ContentLength:
		n, ok := http1.ParseLength(f.Value)
		if !ok || h.Length >= 0 {
			return errResponseLengths
		}
		h.Length = n
		return nil
	default:
	}
	if !http1.HopByHop(f.ID) {
		h.Fields = f.AppendTo(h.Fields)
	}
	return nil
}

func (h *responseHead) setStatus(v []byte) *l7.Error {
	n, ok := http1.ParseLength(v)
	if !ok || len(v) != 3 || n == 101 { // RFC 9113 section 8.6
		return errResponseStatus
	}
	h.Status = int(n)
	return nil
}

// complete validates a final head against its request. end is set if the head ended the stream.
func (h *responseHead) complete(ex *l7.Exchange, end bool) *l7.Error {
	switch none := string(ex.Request.Method) == "HEAD" || http1.NoBodyStatus(h.Status); {
	case ex.Upgrade != "" && h.Status < 300 && !h.notSwitched:
		return h.completeSwitch(ex, end)
	case none:
		h.NoBody = true
		if h.Status == 204 {
			h.Length = -1
		}
	case end && h.Length > 0:
		return errResponseBody
	case end:
		h.Length = 0
	}
	return nil
}

// completeSwitch converts a response that accepts an extended CONNECT (RFC 8441 section 5) to its
// HTTP/1.1 equivalent. HTTP/2 has no Sec-WebSocket-Key or Sec-WebSocket-Accept.
func (h *responseHead) completeSwitch(ex *l7.Exchange, end bool) *l7.Error {
	if h.Status != 200 || end {
		return errResponseSwitch
	}
	h.Status, h.Length = 101, -1
	if key, ok := ex.Request.Fields.Value("Sec-WebSocket-Key", 0); ok {
		h.arena = append(append(slices.Clip(h.arena), key...), websocketGUID...)
		sum := sha1.Sum(h.arena[len(h.arena)-len(key)-len(websocketGUID):]) //nolint:gosec // as above
		base64.StdEncoding.Encode(h.accept[:], sum[:])
		h.Fields.Set(nameAccept, h.accept[:])
	}
	return nil
}

const websocketGUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"

var (
	nameAccept     = []byte("Sec-WebSocket-Accept")
	methodConnect  = []byte("CONNECT")
	valueContinue  = []byte("100-continue")
	valueTrailers  = []byte("trailers")
	valueWebsocket = []byte("websocket")
)

// appendRequest appends a request's header block, using scratch as temporary storage. If
// names is set, it also sends the original spelling of the field names.
func appendRequest(e *hpack.Encoder, dst []byte, ex *l7.Exchange, scratch *[]byte, names bool) []byte {
	h := &ex.Request
	dst = e.Begin(dst)
	if ex.Upgrade != "" {
		dst = e.Pseudo(dst, hpack.Method, methodConnect)
		dst = e.Pseudo(dst, hpack.Protocol, valueWebsocket)
	} else {
		dst = e.Pseudo(dst, hpack.Method, h.Method)
	}
	dst = e.Pseudo(dst, hpack.Scheme, h.Scheme)
	dst = e.Pseudo(dst, hpack.Authority, h.Authority)
	target := h.Path
	if h.HasQuery {
		*scratch = append(append(append((*scratch)[:0], h.Path...), '?'), h.RawQuery...)
		target = *scratch
	}
	dst = e.Pseudo(dst, hpack.Path, target)
	te := ex.IsGRPC() // gRPC servers require "te: trailers"
	*scratch = (*scratch)[:0]
	for i := range h.Fields {
		f := &h.Fields[i]
		if f.ID == http1.TE {
			te = true
			continue
		}
		if ex.Upgrade != "" && http1.EqualFold(f.Name, nameKey) {
			continue
		}
		dst = e.Field(dst, f)
		if names {
			*scratch = appendName(*scratch, f.Name)
		}
	}
	if names {
		dst = e.Field(dst, &http1.Field{Name: nameNames, Value: *scratch})
	}
	if te {
		dst = e.Literal(dst, "te", valueTrailers)
	}
	switch {
	case ex.Upgrade != "":
	case ex.Body != nil && h.Length >= 0:
		dst = e.Length(dst, h.Length)
	case ex.Body == nil && (h.HasLength || http1.ExpectsBody(h.Method)):
		dst = e.Length(dst, 0)
	}
	if ex.ExpectContinue {
		dst = e.Literal(dst, "expect", valueContinue)
	}
	return dst
}
