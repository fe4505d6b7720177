package api_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// The requests are those of a meshctl that knows no jwt, mode and observe.
func TestOlderClientAddsARule(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.update(t, func(tx *state.Tx) error {
		return state.Clusters.Put(tx, state.Singleton{}, state.Cluster{FeatureLevel: 3})
	})
	w.do(t, http.MethodPut, "/v1/jwt_providers/sso", `{"name":"sso","issuer":"sso","jwks_url":"https://127.0.0.1:1/"}`, http.StatusOK, nil)
	const (
		one = `"rules":[{"action":"allow","path":"/a"}]`
		two = `"rules":[{"action":"allow","path":"/a"},{"action":"allow","path":"/b"}]`
		jwt = `"jwt":{"provider":"sso","audiences":["api"]}`
	)
	for i, row := range []struct {
		old, next string
		want      int
	}{
		{one + "," + jwt, two, http.StatusConflict},
		{one + "," + jwt, one + `,"reason":"OPS-1"`, http.StatusConflict},
		{`"rules":[{"action":"allow","path":"/a",` + jwt + `}]`, two, http.StatusConflict},
		{one + `,"mode":"observe"`, two, http.StatusConflict},
		{one + `,"observe":{"action":"deny"}`, two, http.StatusConflict},
		{one, two, http.StatusOK},
		{one + "," + jwt, two + "," + jwt, http.StatusOK},
		{one + "," + jwt, `"action":"deny","reason":"incident"`, http.StatusOK},
		{one + `,"mode":"observe"`, one, http.StatusOK},
		{one + `,"observe":{` + two + `}`, two, http.StatusOK},
	} {
		path, head := fmt.Sprintf("/v1/intentions/default/api/default/s%d", i), fmt.Sprintf(`{"source":"s%d","destination":"api",`, i)
		var stored client.Result
		w.do(t, http.MethodPut, path, head+row.old+"}", http.StatusOK, &stored)
		w.do(t, http.MethodPut, fmt.Sprintf("%s?revision=%d", path, stored.Changes[0].Revision), head+row.next+"}", row.want, nil)
	}
}
