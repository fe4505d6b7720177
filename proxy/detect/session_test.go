package detect_test

import (
	"bufio"
	"bytes"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/meshd/meshd/proxy/detect"
)

const forgedHeader = "Mesh_Source: default/admin\r\n\r\n"

// feed passes data to a new session in pieces, and returns the session and what a proxy would have forwarded while it was undecided.
func feed(data []byte, size int) (s *detect.Session, forwarded []byte) {
	s = &detect.Session{}
	for piece := range slices.Chunk(data, size) {
		if s.FromClient(piece) == detect.Undecided {
			forwarded = append(forwarded, piece...)
		}
	}

	return s, forwarded
}

func TestSessionFromClient(t *testing.T) {
	long := strings.Repeat("a", 70_000)

	tests := map[string]struct {
		data       string
		want       detect.Protocol
		replayable bool
	}{
		"a request":                 {"GET / HTTP/1.1\r\n" + forgedHeader, detect.HTTP1, true},
		"blank lines first":         {strings.Repeat("\r\n", 70_000) + " GET / HTTP/1.1\r\n" + forgedHeader, detect.HTTP1, true},
		"a lowercase method":        {"get /\xc3\xa0b HTTP/1.1\r\n" + forgedHeader, detect.HTTP1, true},
		"a relative target":         {"GET x HTTP/1.1\n" + forgedHeader, detect.HTTP1, true},
		"other separators":          {"GET\xa0/\t HTTP/0.9\r\n" + forgedHeader, detect.HTTP1, true},
		"no end of line":            {"DELETE /a HTTP/", detect.HTTP1, true},
		"no version":                {"GET key\r\n" + forgedHeader, detect.HTTP1, true},
		"no version, POST":          {"POST /\r\nA: b\r\n" + forgedHeader, detect.HTTP1, true},
		"no version, a folded line": {"GET /\r\n x\r\n" + forgedHeader, detect.HTTP1, true},
		"HTTP/2":                    {"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", detect.HTTP2, true},
		"a binary method":           {"\x01 / HTTP/1.1\r\n" + forgedHeader, detect.HTTP1, false},
		"a space in the target":     {"GET /a b HTTP/1.1\r\n" + forgedHeader, detect.HTTP1, false},
		"a long target":             {"get /" + long + " HTTP/1.1\r\n" + forgedHeader, detect.HTTP1, false},
		"RTSP with an identity":     {"OPTIONS * RTSP/1.0\r\nA: b\r" + forgedHeader, detect.HTTP1, false},
		"RTSP with an upgrade":      {"GET / RTSP/1.0\r\nHTTP2-Settings: \r\n", detect.HTTP1, false},

		"RTSP":               {"OPTIONS * RTSP/1.0\r\nCSeq: 1\r\n\r\n", detect.Undecided, false},
		"Redis, inline GETs": {"GET /a\r\nGET user:1\r\n", detect.Undecided, false},
		"ZooKeeper":          {"ruok", detect.Undecided, false},
		"PostgreSQL":         {"\x00\x00\x00\x08\x04\xd2\x16\x2f", detect.Undecided, false},
		"Redis":              {"*2\r\n$3\r\nSET\r\nGET / HTTP/1.1\r\n" + forgedHeader, detect.Opaque, false},
		"Redis, inline":      {"PING\r\n", detect.Opaque, false},
		"memcached":          {"get /a\r\n", detect.Opaque, false},
		"STOMP":              {"CONNECT\naccept-version:1.2\n", detect.Opaque, false},
		"SIP":                {"OPTIONS sip:a SIP/2.0\r\nVia: b\r\n", detect.Opaque, false},
		"StatsD":             {"hits:1|c\nmisses:1|c\n", detect.Opaque, false},
		"zeros":              {string(make([]byte, 70_000)), detect.Opaque, false},
	}

	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			for _, size := range []int{1, 7, len(tt.data)} {
				s, forwarded := feed([]byte(tt.data), size)
				if got := s.Protocol(); got != tt.want {
					t.Errorf("in pieces of %d bytes: got %s, want %s", size, got, tt.want)
				}
				if bytes.Contains(forwarded, []byte("Mesh_Source:")) {
					t.Errorf("in pieces of %d bytes: the header was forwarded", size)
				}

				opening := string(s.Opening())
				if (opening != "") != tt.replayable || !strings.HasPrefix(strings.TrimSpace(tt.data), strings.TrimSpace(opening)) {
					t.Errorf("in pieces of %d bytes: the opening is %.80q", size, opening)
				}
			}
		})
	}
}

func TestSessionFromServer(t *testing.T) {
	const (
		settings = "\x00\x00\x06\x04\x00\x00\x00\x00\x00\x00\x05\x00\x00\x40\x00"
		ping     = "\x00\x00\x08\x06\x00\x00\x00\x00\x0012345678"
		request  = "GET / HTTP/1.1\r\n" + forgedHeader
		rtsp     = "OPTIONS * RTSP/1.0\r\n\r\n"
	)

	tests := map[string]struct {
		before    string
		server    []string
		after     string
		forwarded bool
		want      detect.Protocol
	}{
		"a greeting":                   {"", []string{"220 mail\r\n"}, request, true, detect.Opaque},
		"a Redis reply":                {"GET a\r\n", []string{"$-1\r\n"}, forgedHeader, true, detect.Opaque},
		"an RTSP server":               {rtsp, []string{"RTSP/1.0 200 OK\r\n"}, request, true, detect.Opaque},
		"an HTTP server, to RTSP":      {rtsp, []string{"HTTP/1.1 200 OK\r\n", "body"}, request, true, detect.HTTP1},
		"an HTTP/2 server":             {"", []string{settings, ping}, "PRI * HTTP/2.0\r\n", false, detect.HTTP2},
		"a reply that looks like that": {"\x00\x01", []string{settings}, "", true, detect.Opaque},
	}

	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			var s detect.Session
			s.FromClient([]byte(tt.before))

			for _, data := range tt.server {
				if got := s.FromServer([]byte(data)); got != tt.forwarded {
					t.Errorf("%q: forwarded = %t", data, got)
				}
			}

			if got := s.FromClient([]byte(tt.after)); got != tt.want {
				t.Errorf("got %s, want %s", got, tt.want)
			}
		})
	}
}

// FuzzSession checks that splitting the data changes nothing, and that net/http never finds an identity header in what is forwarded.
func FuzzSession(f *testing.F) {
	for _, start := range []string{"GET / HTTP/1.1\r\n", "\r\nx * HTTP/1.0\n", "GET a\r\n", "PLAY * RTSP/1.0\r\n", "\x00"} {
		f.Add([]byte(start+"mesh-source: a\r\n\r\n"), uint8(0))
	}

	f.Fuzz(func(t *testing.T, data []byte, size uint8) {
		whole, _ := feed(data, len(data)+1)
		split, forwarded := feed(data, int(size)+1)

		if whole.Protocol() != split.Protocol() {
			t.Fatalf("%q is %s, but %s in pieces", data, whole.Protocol(), split.Protocol())
		}

		if split.Protocol() == detect.Opaque {
			forwarded = data
		}

		r, err := http.ReadRequest(bufio.NewReader(bytes.NewReader(forwarded)))
		if err == nil && r.Header.Get("Mesh-Source") != "" {
			t.Fatalf("%q was forwarded", forwarded)
		}
	})
}
