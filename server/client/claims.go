package client

import (
	"cmp"
	"net/http"
	"strings"
	"unicode"
	"unicode/utf8"
)

const (
	actorHeader  = "Mesh-Actor"
	commitHeader = "Mesh-Commit"
	// maxClaim is the maximum length of a claim, in bytes.
	maxClaim = 128
)

// Claims are what a client says about the person and the commit behind its requests. The servers can't verify them,
// and keep them apart from verified values in the audit log. A value is ignored unless it is printable and has at most
// 128 bytes.
type Claims struct {
	Actor  string `json:"actor,omitempty"`
	Commit string `json:"commit,omitempty"`
}

// ClaimsFromEnv reads MESH_ACTOR and MESH_COMMIT, or else the variables of GitHub Actions, GitLab CI and sudo.
func ClaimsFromEnv(getenv func(string) string) Claims {
	return Claims{
		Actor:  cmp.Or(getenv("MESH_ACTOR"), getenv("GITHUB_ACTOR"), getenv("GITLAB_USER_LOGIN"), getenv("SUDO_USER")),
		Commit: cmp.Or(getenv("MESH_COMMIT"), getenv("GITHUB_SHA"), getenv("CI_COMMIT_SHA")),
	}
}

// ClaimsFromHeader returns the claims of a request.
func ClaimsFromHeader(header http.Header) Claims {
	return Claims{Actor: header.Get(actorHeader), Commit: header.Get(commitHeader)}.Valid()
}

// Valid returns the claims without any value that is too long or isn't printable.
func (c Claims) Valid() Claims {
	keep := func(value string) string {
		unprintable := strings.ContainsFunc(value, func(r rune) bool { return !unicode.IsPrint(r) })
		if unprintable || len(value) > maxClaim || !utf8.ValidString(value) {
			return ""
		}

		return value
	}

	return Claims{Actor: keep(c.Actor), Commit: keep(c.Commit)}
}

// addTo sets the request headers. It omits an invalid value, which would make net/http fail the request.
func (c Claims) addTo(header http.Header) {
	c = c.Valid()

	if c.Actor != "" {
		header.Set(actorHeader, c.Actor)
	}
	if c.Commit != "" {
		header.Set(commitHeader, c.Commit)
	}
}
