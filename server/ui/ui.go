// Package ui serves the web UI. It contains the embedded assets, their HTTP handler, and a local
// reverse proxy for browsers that don't trust the server's certificate. The UI is an ordinary
// client of the HTTP API. Its source is in src and is described in DESIGN.md.
package ui

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"embed"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"time"
)

// Path is the URL path of the web UI.
const Path = "/ui/"

// policy is the Content Security Policy, which allows only the page's own files and the API. Requiring Trusted Types without any policy stops
// the browser from turning strings into markup, so a user-supplied name can only ever be text.
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
	"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

//go:embed dist
var dist embed.FS

// files maps URL paths to file names and media types.
var files = map[string]struct{ name, media string }{
	Path:              {"index.html", "text/html; charset=utf-8"},
	Path + "app.js":   {"app.js", "text/javascript; charset=utf-8"},
	Path + "app.css":  {"app.css", "text/css; charset=utf-8"},
	Path + "icon.svg": {"icon.svg", "image/svg+xml"},

	Path + "licenses.txt": {"licenses.txt", "text/plain; charset=utf-8"},
}

// Serves reports whether a request is for Handler. Such requests need no token.
func Serves(req *http.Request) bool {
	_, file := files[req.URL.Path]
	entrance := req.URL.Path == "/ui" || req.URL.Path == "/" && strings.Contains(req.Header.Get("Accept"), "text/html")
	return (file || entrance) && (req.Method == http.MethodGet || req.Method == http.MethodHead)
}

// content is a file, ready to be sent.
type content struct {
	plain, packed []byte
	tag           string
}

func read(name string) content {
	plain, err := dist.ReadFile("dist/" + name)
	if err != nil {
		panic(err) // the file is embedded in the binary
	}
	var packed bytes.Buffer
	w, _ := gzip.NewWriterLevel(&packed, gzip.BestCompression) // it fails only for an invalid level
	_, _ = w.Write(plain)                                      // writing to memory can't fail
	_ = w.Close()
	return content{plain: plain, packed: packed.Bytes(), tag: fmt.Sprintf(`W/"%.12x"`, sha256.Sum256(plain))}
}

// Handler serves the UI's assets and redirects all other requests to Path.
func Handler() http.Handler {
	contents := map[string]func() content{}
	for path, f := range files {
		contents[path] = sync.OnceValue(func() content { return read(f.name) })
	}
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", policy)
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cross-Origin-Opener-Policy", "same-origin")
		get, ok := contents[req.URL.Path]
		if !ok {
			http.Redirect(w, req, Path, http.StatusFound)
			return
		}
		c := get()
		h.Set("Content-Type", files[req.URL.Path].media)
		h.Set("Cache-Control", "no-cache") // always revalidate, so that an upgrade takes effect immediately
		h.Set("ETag", c.tag)
		h.Set("Vary", "Accept-Encoding")
		body := c.plain
		if strings.Contains(req.Header.Get("Accept-Encoding"), "gzip") {
			h.Set("Content-Encoding", "gzip")
			body = c.packed
		}
		http.ServeContent(w, req, "", time.Time{}, bytes.NewReader(body))
	})
}
