package resource

import (
	"bytes"
	"encoding/json/v2"
	"fmt"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/apierr"
)

// maxObjects limits the memory used by a large body: an empty object takes two bytes as JSON, but hundreds as a struct.
const maxObjects = 200_000

// DecodeLarge is like Decode, for routes that accept the combined contents of many files.
func DecodeLarge(what string, raw []byte, v any) error {
	if n := bytes.Count(raw, []byte("{")) + bytes.Count(raw, []byte("null")); n > maxObjects {
		return apierr.Invalid(what, &catalog.FieldError{Problem: fmt.Sprintf("too many objects: %d (maximum %d); send fewer resources at a time", n, maxObjects)})
	}
	if err := json.Unmarshal(raw, v, json.RejectUnknownMembers(true)); err != nil {
		return apierr.Invalid(what, &catalog.FieldError{Problem: err.Error()})
	}
	return nil
}

// Decode strictly decodes and validates user input. It rejects unknown, duplicate, and wrongly cased members.
func Decode(what string, raw []byte, v any) error {
	err := manifest.DecodeJSON(raw, v)
	if err == nil {
		return nil
	}
	e := &client.Error{Code: client.CodeInvalid, Message: "invalid " + what}
	for _, one := range manifest.Errors(err) {
		e.Fields = append(e.Fields, client.Field{Field: one.Field, Problem: one.Problem})
	}
	return e
}
