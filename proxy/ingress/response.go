package ingress

import (
	"bytes"
	"io"
	"slices"
	"strings"
	"sync"

	"github.com/meshd/meshd/catalog/gateway"
	"github.com/meshd/meshd/proxy/http1"
	"github.com/meshd/meshd/proxy/l7"
)

// BeginRelayed is Begin for a request that a reverse proxy other than a gateway has accepted. Only Head, Next, Trailers and End may
// follow, and they do nothing but hide the mesh's details.
func (r *Request) BeginRelayed(ex *l7.Exchange) { r.ex, r.Site = ex, relayedSite }

// relayedSite has no settings. Its name is the realm of a challenge.
var relayedSite = &Site{Site: &gateway.Site{Name: "default"}}

// Head returns the final head for the client, and selects the body's coding. It does not modify from.
func (r *Request) Head(from *l7.ResponseHead) *l7.ResponseHead {
	_, marked := from.Fields.Known(http1.MeshHeader)
	s := r.Site
	if s == nil || !marked && s.hsts == nil && s.cors == nil && s.Compression == nil && r.web == "" {
		return from
	}
	fields := append(r.head.Fields[:0], from.Fields...)
	r.head = *from
	r.head.Fields = r.Decorate(fields)
	if marked {
		r.hideMeshDetails()
	}
	switch {
	case r.body.coding != asItIs:
	case r.web != "":
		r.toWeb()
	case from.Status == 304:
		r.notModified(from.Fields)
	case s.Compression != nil:
		r.compress()
	}
	return &r.head
}

// notModified keeps a 304 from corrupting a cached response, whose fields it replaces (RFC 9111, section 3.2). It must therefore have
// either the complete Vary or none.
func (r *Request) notModified(original http1.Fields) {
	h, compresses := &r.head, r.Site.Compression != nil
	if _, varies := original.Value("Vary", 0); !varies {
		h.Fields = without(h.Fields, "Vary")
	} else if compresses {
		h.Fields = vary(h.Fields, "Accept-Encoding")
	}
	r.tagNotModified()
}

// Decorate adds the site's headers to any response, including errors. It modifies fields in place.
func (r *Request) Decorate(fields http1.Fields) http1.Fields {
	s := r.Site
	if s == nil {
		return fields
	}
	if s.hsts != nil && r.secure() {
		fields.Set(bytesOf("Strict-Transport-Security"), s.hsts)
	}
	if s.cors != nil {
		fields = s.cors.grant(fields, r.origin)
	}
	return fields
}

// hideMeshDetails removes the mesh's headers, and makes an error from the destination's proxy look like one from the gateway.
func (r *Request) hideMeshDetails() {
	h := &r.head
	reason, failed := h.Fields.Value(l7.FieldError, 0)
	id, _ := h.Fields.Value(l7.FieldErrorID, 0)
	if h.Fields = slices.DeleteFunc(h.Fields, func(f http1.Field) bool { return f.ID == http1.MeshHeader }); !failed {
		return
	}
	if len(id) > 0 { // Envoy's errors have no ID
		h.Fields = append(h.Fields, field(l7.FieldPublicErrorID, id))
	}
	if l7.ParseReason(view(reason)).Verbatim() { // an authorizer or a filter wrote it for the client
		return
	}
	if challenge, ok := h.Fields.Value("WWW-Authenticate", 0); ok { // its realm would reveal the service name
		_, rest, _ := strings.Cut(strings.TrimPrefix(view(challenge), `Bearer realm="`), `"`)
		h.Fields.Set(bytesOf("WWW-Authenticate"), r.join(`Bearer realm="`, r.Site.Name, `"`, rest))
	}
	from := len(r.scratch)
	if r.ex.IsGRPC() {
		r.scratch = l7.AppendPublicError(r.scratch, l7.ParseReason(view(reason)).Status(), id)
		h.Fields.Set(bytesOf("grpc-message"), r.scratch[from:])
		return
	}
	r.scratch = append(l7.AppendPublicError(r.scratch, h.Status, id), '\n')
	r.body.coding, r.body.text, h.Length = replaced, r.scratch[from:], int64(len(r.scratch)-from)
}

// A coding is a transformation of a response body.
type coding uint8

const (
	asItIs   coding = iota
	replaced        // the original is still read, so that its connection can be reused
	gzipped
	webEncoded
)

// recoded is the state of a body that is being transformed. It holds no buffer while waiting.
type recoded struct {
	coding coding
	out    *bytes.Buffer
	ended  bool
	text   []byte // the replacement body
	gzip   gzipStream
}

var buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}

func (b *recoded) release() {
	if b.out != nil {
		b.out.Reset()
		buffers.Put(b.out)
		b.out = nil
	}
}

// Next returns the next part of the transformed body. The response's head must have been passed to Head.
func (r *Request) Next(from l7.Body, limit int, w l7.Waker) ([]byte, error) {
	b := &r.body
	if b.coding == asItIs {
		return from.Next(limit, w)
	}
	for !b.ended && (b.out == nil || b.out.Len() == 0) {
		b.release()
		part, err := from.Next(l7.MaxReplay, w)
		if b.ended = err == io.EOF; err != nil && !b.ended { //nolint:errorlint // io.EOF is never wrapped, by contract
			return nil, err
		}
		b.out, _ = buffers.Get().(*bytes.Buffer)
		switch {
		case b.coding == gzipped:
			b.gzip.write(b.out, part, b.ended)
		case b.coding == webEncoded:
			if r.web.write(b.out, part); b.ended {
				r.web.write(b.out, trailerFrame(r.hideMeshTrailers(from.Trailers())))
			}
		case b.ended:
			b.out.Write(b.text)
		}
	}
	part := b.out.Next(limit)
	if b.ended && b.out.Len() == 0 {
		return part, io.EOF
	}
	return part, nil
}

// Trailers returns the trailers of the transformed body.
func (r *Request) Trailers(from l7.Body) http1.Fields {
	if r.body.coding == webEncoded {
		return nil
	}
	return r.hideMeshTrailers(from.Trailers())
}

// hideMeshTrailers is like hideMeshDetails, but for a gRPC stream that the destination's proxy aborted. The mesh's
// headers are stripped from trailers in transit, so only the message identifies the source.
func (r *Request) hideMeshTrailers(trailers http1.Fields) http1.Fields {
	message, _ := trailers.Value("grpc-message", 0)
	if !strings.HasSuffix(view(message), l7.TrailerMark) {
		return trailers
	}
	status, _ := trailers.Value("grpc-status", 0)
	r.trailers = [...]http1.Field{field("grpc-status", status), field("grpc-message", bytesOf("the stream was interrupted"))}
	return r.trailers[:]
}
