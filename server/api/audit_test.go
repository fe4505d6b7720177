package api_test

import (
	"encoding/json"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/meshd/meshd/server/client"
)

// TestWhatIsAudited: each write, each denial and each read of a secret, and
// nothing else.
func TestWhatIsAudited(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	const node, intention = "/v1/nodes/vm-a", "/v1/intentions/default/api/default/web"
	many := `{"resources":[{"kind":"node","spec":{"name":"vm-a"}},{"kind":"node","spec":{"name":"vm-b"}}]}`
	for _, row := range []struct {
		name, method, path, token, body string
		want                            *client.AuditRecord
	}{
		{"a read", "GET", "/v1/nodes", w.token, "", nil},
		{"a public read", "GET", "/v1/healthz", "", "", nil},
		{"a read of what is not there", "GET", node, w.token, "", nil},
		{"a write", "PUT", node, w.token, `{"name":"vm-a"}`, &client.AuditRecord{
			Verb: "write", Resource: "node", Name: "vm-a", Method: "PUT", Route: "/v1/nodes/{name}", Outcome: client.AuditAllowed, Status: 200,
			Changes: []client.AuditChange{{Kind: client.KindNode, Name: "vm-a", Change: "created"}},
		}},
		{"apply changes one of two", "POST", "/v1/apply", w.token, many, &client.AuditRecord{
			Verb: "write", Resource: "each", Method: "POST", Route: "/v1/apply", Outcome: client.AuditAllowed, Status: 200,
			Changes: []client.AuditChange{{Kind: client.KindNode, Name: "vm-b", Change: "created"}},
		}},
		{"a write that conflicts", "PUT", node + "?revision=0", w.token, `{"name":"vm-a","services":["x"]}`, &client.AuditRecord{
			Verb: "write", Resource: "node", Name: "vm-a", Method: "PUT", Route: "/v1/nodes/{name}", Outcome: client.AuditFailed, Status: 409, Code: client.CodeConflict,
		}},
		{"a denied write", "PUT", intention, "", `{}`, &client.AuditRecord{
			Who: "anonymous", Verb: "write", Resource: "intention", Namespace: "default", Name: "api", Method: "PUT",
			Route: "/v1/intentions/{namespace}/{destination}/{source_namespace}/{source}", Outcome: client.AuditDenied, Status: 401, Code: client.CodeUnauthorized,
		}},
		{"an unknown token", "GET", "/v1/nodes", "mesht_wrong-and-secret", "", &client.AuditRecord{
			Who: "anonymous", Verb: "read", Resource: "node", Method: "GET", Route: "/v1/nodes", Outcome: client.AuditDenied, Status: 401, Code: client.CodeUnauthorized,
		}},
		{"the whole state", "GET", "/v1/snapshot", w.token, "", &client.AuditRecord{
			Verb: "read", Resource: "snapshot", Method: "GET", Route: "/v1/snapshot", Outcome: client.AuditAllowed, Status: 200,
		}},
		{"a join token", "POST", "/v1/join-tokens", w.token, `{"node":"vm-c"}`, &client.AuditRecord{
			Verb: "write", Resource: "join_token", Name: "vm-c", Method: "POST", Route: "/v1/join-tokens", Outcome: client.AuditAllowed, Status: 200,
		}},
	} {
		status, body := call(t, row.method, w.url+row.path, row.token, row.body)
		var want []client.AuditRecord
		if row.want != nil {
			if row.want.Who == "" {
				row.want.Who, row.want.Title = "token:"+w.accessor, "test"
			}
			want = []client.AuditRecord{*row.want}
		}
		got := w.accounts()
		if made := (client.JoinToken{}); json.Unmarshal([]byte(body), &made) == nil && made.Accessor != "" {
			want[0].Detail = "created join token " + made.Accessor
		}
		if diff := cmp.Diff(want, got, cmpopts.IgnoreFields(client.AuditRecord{}, "Time", "RequestID", "Remote", "Revision")); diff != "" {
			t.Errorf("%s (%d %s): -want +got\n%s", row.name, status, body, diff)
		}
		for _, r := range got {
			committed := r.Outcome == client.AuditAllowed && r.Verb == "write"
			if r.Time.IsZero() || len(r.RequestID) != 16 || r.Remote != "127.0.0.1" || committed && r.Revision == 0 || r.Outcome != client.AuditAllowed && r.Revision != 0 {
				t.Errorf("%s: %+v", row.name, r)
			}
		}
	}
}
