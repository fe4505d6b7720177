package catalog_test

import (
	"testing"

	"github.com/meshd/meshd/catalog"
)

func TestRedirectAndInitialStatusValidation(t *testing.T) {
	t.Parallel()

	for _, row := range []struct {
		check   catalog.Check
		invalid string
	}{
		{catalog.Check{HTTP: "http://a/", FollowRedirects: true, TLSSkipVerify: true, InitialStatus: "warning"}, ""},
		{catalog.Check{HTTP: "http://a/", TLSSkipVerify: true}, "tls_skip_verify"},
		{catalog.Check{TCP: "a:1", FollowRedirects: true}, "follow_redirects"},
		{catalog.Check{TCP: "a:1", InitialStatus: "unknown"}, "initial_status"},
		{catalog.Check{TCP: "a:1", InitialStatus: "passing", Role: "primary"}, "initial_status"},
	} {
		row.check.Name = "alive"
		row.check.Interval = catalog.MinCheckInterval

		var invalid string
		for _, problem := range catalog.FieldErrors(row.check.Validate()) {
			invalid = problem.Field
		}

		if invalid != row.invalid {
			t.Errorf("%+v: invalid field is %q, want %q", row.check, invalid, row.invalid)
		}
	}
}
