package api_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestPathTestsAreLimited(t *testing.T) {
	t.Parallel()

	w := newWorld(t)
	tokens := w.team(t)

	const path = `{"caller":"web","from":"a","to":"b","instance":"api","address":"192.0.2.1:22"}`

	for _, row := range []struct {
		who, paths string
		status     int
		text       string
	}{
		{"shop", path, http.StatusForbidden, "intention"},
		{"admin", path, http.StatusOK, "the caller is not registered"},
		{"admin", `{}`, http.StatusOK, "no-evidence"},
		{"admin", strings.Repeat("{},", client.MaxTestedPaths) + path, http.StatusBadRequest, "the limit is 256"},
	} {
		status, text := call(t, http.MethodPost, w.url+"/v1/adoptions/test", tokens[row.who], fmt.Sprintf(`{"service":"api","paths":[%s]}`, row.paths))
		if status != row.status || !strings.Contains(text, row.text) {
			t.Errorf("%s got %d %s, want %d and %q", row.who, status, text, row.status, row.text)
		}
	}
}
