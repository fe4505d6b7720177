package api_test

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestOtherTeamsDenialsDoNotUseUpTheLimit(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	token := w.team(t)["shop"]

	own, other := seen(), seen()
	own.Destination = spiffe.Service(trustDomain, "shop", "cart")
	other.Time = own.Time.Add(time.Second)

	for _, row := range []struct {
		query        string
		others, want int
		incomplete   bool
	}{
		{others: 500, want: 3},
		{query: "?limit=2", others: 500, want: 2},
		{others: flow.MaxLimit, incomplete: true},
	} {
		w.hosts(func(_ context.Context, q flow.Query, emit func(flow.Answer) error) error {
			records := append(slices.Repeat([]flow.Record{other}, row.others), own, own, own)
			return emit(flow.Answer{Records: flow.Newest(records, q.Limit)})
		})

		var got flow.Answer
		_, body := call(t, http.MethodGet, w.url+"/v1/denials"+row.query, token, "")
		check.NoError(t, json.Unmarshal([]byte(body), &got))

		leaked := slices.ContainsFunc(got.Records, func(r flow.Record) bool { return r.Destination != own.Destination })
		if leaked || len(got.Records) != row.want || got.Kept.Since.IsZero() == row.incomplete {
			t.Errorf("%+v: got %s", row, body)
		}
	}
}

func TestSilentHostsAreNamedOnlyToTheirReaders(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	tokens := w.team(t)

	w.hosts(func(_ context.Context, _ flow.Query, emit func(flow.Answer) error) error {
		return emit(flow.Answer{Hosts: 1, Silent: []string{"vm-c: no response"}})
	})

	for _, path := range []string{"/v1/denials", "/v1/outside", "/v1/explain/7f3a91"} {
		for who, want := range map[string]string{"admin": "vm-c: no response", "shop": "a host: no response"} {
			if _, body := call(t, http.MethodGet, w.url+path, tokens[who], ""); !strings.Contains(body, want) {
				t.Errorf("%s as %s: got %s, want %q", path, who, body, want)
			}
		}
	}
}
