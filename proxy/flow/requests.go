package flow

import (
	"fmt"
	"strings"
)

// FiltersRequests reports whether the window selects requests by status, method or path.
func (w Window) FiltersRequests() bool {
	return w.Status != "" || w.Method != "" || w.Path != ""
}

// RevealsEndpoints reports whether the window's result depends on methods or paths, and therefore requires the service:tap permission.
// A filter counts, because its results show which endpoints exist.
func (w Window) RevealsEndpoints() bool {
	return w.By == ByCall || w.By == ByEndpoint || w.Method != "" || w.Path != ""
}

// StatusRange returns the lowest and highest status code that a valid window selects. Both are 0 without a status filter.
func (w Window) StatusRange() (low, high int) {
	low, high, _ = parseStatus(w.Status) // Validate reports the error

	return low, high
}

// validateRequestFilters checks Status, Method and Path. Errors wrap ErrQuery.
func (w Window) validateRequestFilters() error {
	if w.FiltersRequests() && (w.By == ByInstance || w.By == ByCut || w.By == BySite) {
		return fmt.Errorf("%w: cannot filter by status, method or path when grouping by %s, because they aren't recorded for that view: "+
			"remove the filter, or use another view", ErrQuery, w.By)
	}

	if strings.ContainsAny(w.Path, "?*") {
		return fmt.Errorf("%w: path %q must be a prefix of a path template, such as /users/{n}, without wildcards or a query string", ErrQuery, w.Path)
	}

	if strings.ContainsAny(w.Method, ", ") {
		return fmt.Errorf("%w: method %q must be a single HTTP method, such as GET", ErrQuery, w.Method)
	}

	_, err := Query{Want: Records, Status: w.Status, Method: w.Method, Path: w.Path}.Filter()

	return err
}
