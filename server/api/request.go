package api

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"
	"unicode/utf8"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
	"github.com/meshd/meshd/server/internal/resource"
)

// body reads and decodes a request body. what names the body in errors.
func body[T any](c *call, what string) (T, error) {
	var v T
	raw, err := readBody(c)
	switch {
	case err != nil:
	case len(raw) > manifest.MaxSize:
		err = resource.DecodeLarge(what, raw, &v)
	default:
		err = resource.Decode(what, raw, &v)
	}
	return v, err
}

// optionalBody is like body, but accepts an empty request body.
func optionalBody[T any](c *call, what string) (T, error) {
	var v T
	raw, err := readBody(c)
	if err == nil && len(raw) > 0 {
		err = resource.Decode(what, raw, &v)
	}
	return v, err
}

// boolParameter parses a Boolean query parameter, which defaults to false.
func boolParameter(q url.Values, name string) (bool, error) {
	switch text := q.Get(name); text {
	case "", "false":
		return false, nil
	case "true":
		return true, nil
	default:
		return false, apierr.BadField(name, "%q must be true or false", text)
	}
}

func readBody(c *call) ([]byte, error) {
	data, err := io.ReadAll(c.Body)
	if tooLarge, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return nil, &client.Error{Code: client.CodeTooLarge, Message: fmt.Sprintf("the request body exceeds %d bytes", tooLarge.Limit), Next: "send fewer resources at a time"}
	}
	if err != nil {
		return nil, &client.Error{Code: client.CodeInvalid, Message: "cannot read the request body: " + err.Error()}
	}
	if !utf8.Valid(data) { // the manifest decoder would accept UTF-16, but bodies are inspected and stored as they are
		return nil, &client.Error{Code: client.CodeInvalid, Message: "the request body is not valid UTF-8", Next: "send JSON in UTF-8"}
	}
	return data, nil
}

// timeParameter parses an optional RFC 3339 query parameter. An empty one is an error, because it may be a precondition.
func timeParameter(q url.Values, name string) (time.Time, error) {
	if !q.Has(name) {
		return time.Time{}, nil
	}

	parsed, err := time.Parse(time.RFC3339Nano, q.Get(name))
	if err != nil {
		return parsed, apierr.BadField(name, "invalid time %q: expected RFC 3339, such as 2026-11-22T02:47:12Z", q.Get(name))
	}

	return parsed, nil
}
