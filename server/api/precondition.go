package api

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
)

func preconditionOf(c *call) (resource.Precondition, error) {
	p := resource.Precondition{Match: entityTags(c.Header["If-Match"]), NoneMatch: entityTags(c.Header["If-None-Match"])}
	if !c.URL.Query().Has("revision") { // an empty one is an error, or an unset variable would make the write unconditional
		return p, nil
	}
	text := c.URL.Query().Get("revision")
	var err error
	if p.Revision, err = strconv.ParseUint(text, 10, 64); err != nil {
		return p, apierr.BadField("revision", "%q is not a valid revision", text)
	}
	p.Exact = p.Revision != client.AnyRevision
	return p, nil
}

// entityTags returns the unquoted tags. A weak tag never matches, because this API's tags are strong.
func entityTags(headers []string) []string {
	var tags []string
	for _, h := range headers {
		for tag := range strings.SplitSeq(h, ",") {
			tags = append(tags, strings.Trim(strings.TrimSpace(tag), `"`))
		}
	}
	return tags
}

func entityTag(revision uint64) string { return `"` + strconv.FormatUint(revision, 10) + `"` }

// checkPreconditionSupport rejects a write with a precondition that the route does not support.
func checkPreconditionSupport(req *http.Request, r route) error {
	if req.Method == http.MethodGet || req.Method == http.MethodHead || r.conditional {
		return nil
	}
	for _, name := range []string{"If-Match", "If-None-Match"} {
		if req.Header.Get(name) != "" {
			return &client.Error{Code: client.CodeInvalid, Message: fmt.Sprintf("%s is not supported by %s %s", name, r.method, r.pattern), Next: "remove the header, or write the resources individually"}
		}
	}
	return nil
}
