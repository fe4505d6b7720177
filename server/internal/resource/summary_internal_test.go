package resource

import (
	"testing"

	"github.com/meshd/meshd/server/client"
)

func TestSummarySaysWhatAChangeDid(t *testing.T) {
	t.Parallel()

	const allow, deny = `{"action": "allow"}`, `{"action": "deny"}`

	for _, test := range []struct {
		kind                        client.Kind
		change, before, after, want string
	}{
		{client.KindIntention, "created", "", allow, "created: allow"},
		{client.KindIntention, "updated", allow, deny, "updated: deny (was allow)"},
		{client.KindIntention, "deleted", deny, "", "deleted (was deny)"},
		{client.KindIntention, "updated", allow, `{"action": "allow", "reason": "OPS-7"}`, "updated: added reason"},
		{
			client.KindIntention, "updated", allow, `{"action": "allow", "expires": "2030-01-01T00:00:00Z"}`,
			"updated: allow, until 2030-01-01T00:00:00Z (was allow)",
		},
		{client.KindRoute, "created", "", `{"rules": []}`, "created"},
		{
			client.KindRoute, "updated", `{"rules": [{"to": [{"weight": 90}, {"weight": 10}]}]}`, `{"rules": [{"to": [{"weight": 90}, {"weight": 50}]}]}`,
			"updated: rules[0].to[1].weight from 10 to 50",
		},
		{client.KindRoute, "updated", `{"rules": [{"name": "a"}]}`, `{"rules": [{"name": "b"}, {"name": "a"}]}`, "updated: changed rules"},
		{client.KindGateway, "updated", `{"key": "secret", "cors": {}}`, `{"key": "another secret"}`, "updated: removed cors, changed key"},
		{client.KindNode, "updated", `{}`, `{"a": 1, "b": 1, "c": 1, "d": 1, "e": 1}`, "updated: added a, added b, added c, added d and 1 more"},
		{client.KindNode, "drained", "", "", "drained"},
	} {
		got := summarize(client.Change{Kind: test.kind, Name: "x", Change: test.change, Before: []byte(test.before), After: []byte(test.after)})
		if want := string(test.kind) + " x " + test.want; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
