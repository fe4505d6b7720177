package intercept

import (
	"errors"
	"net/http"
	"strings"
)

const (
	// dryRunPrefix replaces /v1/ in the path of a dry run. An older server would ignore a parameter or a header, and perform the write.
	dryRunPrefix = "/v1/dry-run/"
	// DryRunHeader is set in every response from a dry-run route.
	DryRunHeader = "Mesh-Dry-Run"
)

// ErrNoDryRun means that the server has no dry run for a request, and did nothing.
var ErrNoDryRun = errors.New("the server has no dry run for this request; nothing was changed")

// DryRunPath returns the path of an API route's dry run.
func DryRunPath(path string) string { return dryRunPrefix + strings.TrimPrefix(path, "/v1/") }

// LacksDryRun reports whether a response means that the dry-run route doesn't exist, as opposed to the resource.
func LacksDryRun(req *http.Request, resp *http.Response) bool {
	return strings.HasPrefix(req.URL.Path, dryRunPrefix) && resp.StatusCode == http.StatusNotFound && resp.Header.Get(DryRunHeader) == ""
}
