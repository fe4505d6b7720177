package ingress

import (
	"bytes"
	"cmp"
	"compress/flate"
	"encoding/binary"
	"hash/crc32"
	"strings"
	"sync"

	"github.com/meshd/meshd/proxy/http1"
)

// defaultMinBytes is roughly what fits in one packet without compression.
const defaultMinBytes = 1024

func acceptsGzip(fields http1.Fields) bool {
	weight, named := member(fields, "Accept-Encoding", "gzip")
	return named && !strings.EqualFold(strings.TrimRight(weight, "0."), "q=")
}

func compressible(types []string, contentType string) bool {
	media, _, _ := strings.Cut(contentType, ";")
	media = strings.ToLower(strings.TrimSpace(media))
	if len(types) > 0 {
		return containsFold(types, media)
	}
	switch media {
	case "text/event-stream": // its events are too small to benefit
		return false
	case "application/json", "application/javascript", "application/xml", "application/wasm":
		return true
	default:
		return strings.HasPrefix(media, "text/") || strings.HasSuffix(media, "+json") || strings.HasSuffix(media, "+xml")
	}
}

// compress enables compression of the body if the site, the client and the application all allow it.
func (r *Request) compress() {
	h, of := &r.head, r.Site.Compression
	contentType, _ := h.Fields.Known(http1.ContentType)
	_, encoded := h.Fields.Value("Content-Encoding", 0)
	_, untouchable := member(h.Fields, "Cache-Control", "no-transform")
	small := h.Length >= 0 && h.Length < int64(cmp.Or(of.MinBytes, defaultMinBytes))
	if encoded || untouchable || small || h.Status == 101 || h.Status == 206 || r.ex.IsGRPC() || !compressible(of.Types, view(contentType)) {
		return
	}

	h.Fields = vary(h.Fields, "Accept-Encoding")
	if !r.acceptsGzip || h.NoBody && r.asked.Method != "HEAD" {
		return
	}

	h.Fields = without(h.Fields, "Accept-Ranges")
	if tag, ok := strongTag(h.Fields); ok {
		h.Fields.Set(bytesOf("ETag"), r.gzipTag(tag))
	}

	if h.NoBody { // HEAD has the same tag as GET, but keeps the length that clients send it for
		return
	}

	// These headers describe the uncompressed bytes.
	h.Fields = append(without(h.Fields, "Content-MD5", "Digest", "Content-Digest", "Repr-Digest"), field("Content-Encoding", bytesOf("gzip")))
	h.Length, r.body.coding = -1, gzipped
}

var deflaters = sync.Pool{New: func() any {
	w, _ := flate.NewWriter(nil, flate.BestSpeed) // it fails only for an invalid level
	return w
}}

// gzipStream writes the gzip format (RFC 1952). A gzip.Writer would hold more than 1 MiB for as long as a slow client takes.
// Deflate blocks need not refer to earlier ones, so each part borrows a compressor and is flushed immediately.
type gzipStream struct {
	begun     bool
	sum, size uint32
}

func (g *gzipStream) write(out *bytes.Buffer, part []byte, last bool) {
	if !g.begun {
		g.begun = true
		out.WriteString("\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff")
	}
	g.sum, g.size = crc32.Update(g.sum, crc32.IEEETable, part), g.size+uint32(len(part)) //nolint:gosec // it counts modulo 2^32
	w, _ := deflaters.Get().(*flate.Writer)
	defer deflaters.Put(w)
	w.Reset(out)
	_, _ = w.Write(part) // writes to a bytes.Buffer can't fail
	if !last {
		_ = w.Flush()
		return
	}
	_ = w.Close()
	out.Write(binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint32(out.AvailableBuffer(), g.sum), g.size))
}
