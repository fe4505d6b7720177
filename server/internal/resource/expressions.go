package resource

import (
	"bytes"
	"encoding/json/jsontext"
	"encoding/json/v2"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/regex"
)

// Expressions are the regular expressions of a spec, measured before anything compiles them.
type Expressions struct {
	fields []regex.Field
	// Cost is in KiB.
	Cost int
	// OverLimit is the catalog.FieldError of the first one that exceeds a limit, or nil.
	OverLimit error
}

// ExpressionsOf measures a spec's regular expressions without compiling them.
func ExpressionsOf(spec any) Expressions {
	e := Expressions{fields: regex.Fields(spec)}
	cost, path, err := regex.Check(e.fields)
	if e.Cost = min(cost, regex.MaxResource) >> 10; err != nil {
		e.OverLimit = &catalog.FieldError{Field: path, Problem: err.Error()}
	}
	return e
}

// peekExpressions decodes a spec without validating it, which would parse every expression. It leaves decoding errors to Decode, which
// reports them better.
func peekExpressions[V any](raw []byte) (v V, e Expressions) {
	if mayHaveExpressions(raw) {
		// Decode as leniently as any later decoder. Anything read before an error counts.
		_ = json.Unmarshal(raw, &v, json.MatchCaseInsensitiveNames(true), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
		e = ExpressionsOf(&v)
	}
	return v, e
}

// mayHaveExpressions reports whether a spec is worth measuring. Decode rejects one with too many objects.
func mayHaveExpressions(raw []byte) bool {
	mentioned := bytes.Contains(bytes.ToLower(raw), []byte("regex")) || bytes.Contains(raw, []byte(`\u`))

	return mentioned && bytes.Count(raw, []byte("{"))+bytes.Count(raw, []byte("null")) <= maxObjects
}

// AllIn reports whether a stored spec already has these expressions. A resource from before the limits
// can still be changed, for example to deny a caller, as long as it gets no new expression.
func (e Expressions) AllIn(stored any) bool {
	left := map[string]int{}
	for _, f := range regex.Fields(stored) {
		left[f.Text]++
	}
	for _, f := range e.fields {
		if left[f.Text]--; left[f.Text] < 0 {
			return false
		}
	}
	return true
}
