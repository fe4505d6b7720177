package ingress

import (
	"strings"

	"github.com/meshd/meshd/proxy/http1"
)

// gzipTagEnd replaces the closing quote of a strong ETag in a response that the gateway compressed. The compressed bytes need their
// own tag (RFC 9110, section 8.8.3), and a weak one would never satisfy If-Match. Apache and Caddy already use a plain "-gzip".
const gzipTagEnd = `-gw-gzip"`

// strongTag returns a response's ETag, unless it is missing, weak or malformed.
func strongTag(fields http1.Fields) (string, bool) {
	tag, _ := fields.Value("ETag", 0)
	return view(tag), len(tag) >= 2 && tag[0] == '"' && tag[len(tag)-1] == '"'
}

func (r *Request) gzipTag(strong string) []byte {
	return r.join(strong[:len(strong)-1], gzipTagEnd)
}

// restoreTags replaces the tags of compressed responses in the request's preconditions with the application's own tags.
func (r *Request) restoreTags() {
	fields := r.ex.Request.Fields
	resumesGzip := false

	for i := range fields {
		f := &fields[i]
		switch {
		case http1.EqualFold(f.Name, "If-None-Match"):
			r.cachedTags = append(r.cachedTags, view(f.Value))
			r.restoreTagsIn(f)
		case http1.EqualFold(f.Name, "If-Match"):
			restored := r.restoreTagsIn(f)
			resumesGzip = resumesGzip || restored && r.acceptsGzip
		case http1.EqualFold(f.Name, "If-Range"):
			resumesGzip = resumesGzip || strings.HasSuffix(view(f.Value), gzipTagEnd)
		case http1.EqualFold(f.Name, "If"): // WebDAV
			r.restoreTagsIn(f)
		}
	}

	// The application's ranges are uncompressed, and would corrupt a partial download of the compressed form.
	if resumesGzip && r.asked.Method == "GET" {
		r.ex.Request.Fields = without(fields, "Range", "If-Range")
	}
}

// restoreTagsIn reports whether it changed the field. A tag can't contain a quote, so the list doesn't have to be parsed.
func (r *Request) restoreTagsIn(f *http1.Field) bool {
	if !strings.Contains(view(f.Value), gzipTagEnd) {
		return false
	}

	from := len(r.scratch)
	for part := range strings.SplitSeq(view(f.Value), gzipTagEnd) {
		r.scratch = append(append(r.scratch, part...), '"')
	}

	f.Value = r.scratch[from : len(r.scratch)-1]

	return true
}

// tagNotModified gives a 304 the tag that the client cached the response under. The 304 itself doesn't show whether that was compressed.
func (r *Request) tagNotModified() {
	tag, ok := strongTag(r.head.Fields)
	if !ok || !r.acceptsGzip {
		return
	}

	compressed := r.gzipTag(tag)
	for _, cached := range r.cachedTags {
		if strings.Contains(cached, view(compressed)) {
			r.head.Fields.Set(bytesOf("ETag"), compressed)
			return
		}
	}
}
