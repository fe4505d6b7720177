//go:build integration

package conformance_test

import (
	"fmt"
	"io"
	"net/http"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func paths() []vector {
	var out []vector
	for _, p := range []string{
		"/", "/admin", "/ok", "/ok/../admin", "/ok/../", "/ok/..", "/ok/x/../../admin", "/ok/./../admin", "/ok/%2e%2e/admin", "/ok/%2E%2E/admin", "/ok/.%2e/admin",
		"/ok/x/%2e%2e/%2e%2e/admin", "//admin", "///admin", "/ok//../admin", "/ok/..//admin", "/./admin", "/%61dmin", "/OK/x", "/ok;/x", "/ok%3b/x", "/ok%3B/../admin",
		"/canary/", "/canary/..", "/canary;x", "/%6fk", "/../admin", "/../../admin", "/ok/../../admin", "/ok/secret", "/ok//secret", "/ok/./secret", "/ok/x/../secret",
		"/ok/%73ecret", "/ok/secret;x", "/ok/secret/", "/ok/secret%3Bx", "/ok/x/%2e./secret", "/canaryx", "/ok/secret?x=/ok/x", "/admin?/ok/x", "/admin?/../ok/x", "/admin;/ok/x",
		// One reading is denied.
		"/ok/..%2fadmin", "/ok/..%2Fadmin", "/ok%2f..%2fadmin", "/ok/%2e%2e%2fadmin", "/ok/x%2F..%2F..%2Fadmin", "/ok%2Fsecret", "/ok/x%2f..%2fsecret", "/%2Fadmin", "/ok/%2Fsecret",
		"/admin/../ok/x", "/admin%2F..%2Fok/x", "/ok/a%2Fb/../../x", "/ok//../x", "/ok/%2F../x", "/ok/;x/../x", "//x/ok/../admin", "/canary%2F", "/%2Fx/ok/x",
	} {
		out = append(out, denied("path "+p, get(p))...)
	}
	for _, p := range []string{
		"/ok/..;/admin", "/ok/..;x/admin", "/ok/.;/x", "/ok/%2e%2e;x/admin", "/ok/..\\admin", "/ok/x%2F..;/admin", "/ok/..%3b/admin",
		"/ok/..%5cadmin", "/ok\\..\\admin", "/ok/x%00", "/ok/%00/../admin", "/ok/x%0d%0aX-A:%20b", "/ok/x%0a", "/ok/x%7f", "/ok/%c0%ae%c0%ae/admin", "/ok/%c0%af", "/ok/%ff",
		"/ok/a%5Cb", "/ok%5Csecret", "/ok/%5csecret", "/ok/%e0%80%af", "/ok/%ed%a0%80", "/ok/%252f/..;/x",
		"/ok/%252e%252e/admin", "/ok/%252e%252e%252fadmin", "/ok/..%252Fadmin", "/ok/..%25252Fadmin", "/ok/..%25%32%46admin", "/ok/x%255c..", "/ok/secre%2574",
	} {
		out = append(out, refused(400, "path "+p, get(p))...)
	}
	for _, p := range []string{"/ok/x#a", "/ok/%", "/ok/%2", "/ok/%zz", "/ok/%u002e", "/ok/\x00", "/ok/\x7f", "/ok/\xe9", "/ok/x\tx", "#", "?x", "../ok/x", "\\ok\\x"} {
		out = append(out, refused(400, fmt.Sprintf("path %q", p), get(p))...)
	}
	for _, p := range []string{ // they arrive as they came
		"/ok//x", "/ok/a/../x", "/ok/./x", "/ok/%78", "/%6f%6b/x", "/ok/x;a=b", "/ok/.../x", "/ok/x..", "/ok/..x", "/ok/%20x", "/ok/%c3%a9", "/ok/a%3fb", "/ok/a%23b",
		"/ok/x?%2e%2e/", "/ok/x?", "/ok/x?a?b", "/ok/", "/ok/x/.", "/ok/x/y/..", "/ok/%2525", "/ok/100%25", "/ok/a%2520b", "/ok/release%252F1.2",
		"/ok/@scope%2fname", "/ok/projects/a%2Fb/files/c%2Fd.txt", "/ok/queues/%2F/jobs", "/ok/bucket//a/b/../c?X-Amz-Signature=x%2Fy", "/ok/thumb/https://a.example/b.png",
	} {
		out = append(out, passed("GET "+p, 0, "path "+p, get(p))...)
	}
	out = append(out, passed("GET /ok/%C3%A9?%C3%BC", 0, "text that is not ASCII", get("/ok/é?ü"))...)
	// Some take what follows two slashes for a host, so it arrives with one.
	out = append(out, passed("GET /ok/x", 0, "path //ok/x", get("//ok/x"))...)
	out = append(out, passed("GET /ok//x", 0, "path ///ok//x", get("///ok//x"))...)
	return out
}

// underscores are fields that applications may take for others.
func underscores() []vector {
	team := func(lines string) string { return "GET /team/x HTTP/1.1\r\nHost: app\r\n" + lines + "\r\n" }
	return slices.Concat(
		passed("GET /ok/x", 0, "underscore", head("api_key: b\r\nX_A: b\r\n")),
		passed("GET /ok/x", 0, "identity with underscores", head("X_Forwarded_Client_Cert: URI=spiffe://x\r\nx-forwarded_client-cert: URI=spiffe://x\r\n")),
		passed("GET /ok/x", 0, "mesh field with an underscore", head("mesh_error: denied\r\n")),
		passed("GET /team/x", 0, "an allow by its name", team("X-Team: batch\r\n")),
		passed("GET /team/x", 0, "an allow, and a look-alike that says the same", team("X_Team: batch\r\nX-Team: batch\r\n")),
		denied(
			"an allow by a look-alike", team("X_Team: batch\r\n"),
			"an allow, and a look-alike that says otherwise", team("X-Team: batch\r\nx_team: web\r\n"),
			"a deny by its name", head("X-Debug: 1\r\n"),
			"a deny by a look-alike", head("X_DEBUG: 1\r\n"),
		),
	)
}

// The habits of applications with paths. Each has some, in an order of its own.
var (
	slashes    = regexp.MustCompile("/+")
	parameters = regexp.MustCompile(";[^/]*")
	habits     = []func(string) string{
		func(p string) string {
			if plain, err := url.PathUnescape(p); err == nil {
				return plain
			}
			return p
		},
		func(p string) string { return slashes.ReplaceAllString(p, "/") },
		func(p string) string {
			if clean := path.Clean(p); clean != "/" && strings.HasSuffix(p, "/") {
				return clean + "/"
			}
			return path.Clean(p)
		},
		func(p string) string { return parameters.ReplaceAllString(p, "") },
		func(p string) string {
			if !strings.HasPrefix(p, "//") {
				return p
			}
			_, behind, _ := strings.Cut(strings.TrimLeft(p, "/"), "/")
			return "/" + behind
		},
	}
)

// readings returns what applications may take a path for.
func readings(p string) []string {
	seen := []string{p}
	var read func(p string, left []func(string) string)
	read = func(p string, left []func(string) string) {
		for i, habit := range left {
			if next := habit(p); next != p {
				if !slices.Contains(seen, next) {
					seen = append(seen, next)
				}
				read(next, slices.Delete(slices.Clone(left), i, i+1))
			}
		}
	}
	read(p, habits)
	return seen
}

// TestCombinations sends slashes, dots and what is secret in every combination, over
// both versions of HTTP, and holds that a path passes, as it came, exactly if policy
// allows each reading of it.
func TestCombinations(t *testing.T) {
	t.Parallel()
	for name, start := range applications() {
		if name == early {
			continue
		}
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newStand(t, name, start)
			for _, two := range []bool{false, true} {
				client := clientOf(t, two)
				passed := 0
				for _, p := range combinations() {
					status, seen := ask(t, client, s.pair.Upstreams[name], p)
					if outside, seenOutside := ask(t, client, s.pair.HTTP, p); outside != status || seenOutside != seen {
						t.Errorf("HTTP/2 %v, %s: status %d and %q through the gateway, but %d and %q without", two, p, outside, seenOutside, status, seen)
					}
					switch err := permitted(http.MethodGet, p); {
					case err == nil && status == http.StatusOK && seen == "GET "+p:
						passed++
					case err != nil && status == http.StatusForbidden:
					default:
						t.Errorf("HTTP/2 %v, %s: status %d, the application saw %q; policy: %v", two, p, status, seen, err)
					}
				}
				if passed < 50 {
					t.Errorf("only %d paths passed", passed)
				}
			}
			for _, seen := range s.recorder.take() {
				method, target, _ := strings.Cut(seen.Line, " ")
				if err := permitted(method, target); err != nil {
					t.Errorf("the application saw what policy does not allow: %v", err)
				}
				if err := permittedDecoded(method, seen.Path); seen.Path != "" && err != nil {
					t.Errorf("the application read %q as %q: %v", target, seen.Path, err)
				}
			}
		})
	}
}

func combinations() []string {
	var out []string
	between := []string{"/", "//", "%2F", "/%2f"}
	segments := []string{"x", "..", ".", "%2e%2E", "secret", "ok"}
	for _, a := range between {
		for _, b := range segments {
			for _, c := range between {
				for _, d := range segments {
					out = append(out, "/ok"+a+b+c+d)
				}
			}
		}
	}
	return out
}

func clientOf(t *testing.T, two bool) *http.Client {
	t.Helper()
	protocols := new(http.Protocols)
	protocols.SetHTTP1(!two)
	protocols.SetUnencryptedHTTP2(two)
	transport := &http.Transport{Protocols: protocols}
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: patience}
}

// ask sends a path to the letter, and returns what the application says to have seen.
func ask(t *testing.T, client *http.Client, address, target string) (status int, seen string) {
	t.Helper()
	plain, err := url.PathUnescape(target)
	if err != nil {
		t.Fatal(err)
	}
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+address, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	req.URL.Path, req.URL.RawPath = plain, target
	resp, err := client.Do(req)
	if err != nil {
		t.Fatalf("%s: %v", target, err)
	}
	defer resp.Body.Close() //nolint:errcheck // read to its end
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		t.Errorf("%s: %v", target, err)
	}
	return resp.StatusCode, resp.Header.Get("X-Seen")
}
