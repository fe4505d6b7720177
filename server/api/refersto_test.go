package api_test

import (
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

func TestListsFilterByReference(t *testing.T) {
	t.Parallel()
	w := newWorld(t)

	_, err := w.state.Update(t.Context(), func(tx *state.Tx) (err error) {
		for node, about := range map[string]string{"vm-a": "vm-b", "vm-b": "", "vm-c": "vm-a"} {
			status := catalog.NodeStatus{Problems: []catalog.Problem{{Node: about, Text: "unreachable"}}}
			err = errors.Join(err, state.Nodes.Put(tx, node, catalog.Node{Name: node}), state.NodeStatuses.Put(tx, node, status))
		}

		for _, i := range []intentions.Intention{
			{Source: intentions.LabelPrefix + "pci", Destination: "bank", Action: intentions.Allow},
			{Source: "pci", Destination: "shop", Action: intentions.Allow, JWT: &intentions.JWTMatch{Provider: "sso"}},
		} {
			key, keyErr := i.Key()
			err = errors.Join(err, keyErr, state.Intentions.Put(tx, key, i))
		}

		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	const rejected = "rejected"

	for query, want := range map[string]string{
		"nodes?refers_to=node/vm-b":             "vm-a",
		"nodes?refers_to=node/vm-c":             "",
		"intentions?refers_to=label/pci":        "default/bank",
		"intentions?refers_to=jwt_provider/sso": "default/shop",
		"intentions?refers_to=node/vm-b":        rejected,
		"services?refers_to=label/pci":          rejected,
		"nodes?refers_to=node":                  rejected,
		"nodes?refers_to=node/vm-b&watch=true":  rejected,
	} {
		response := httptest.NewRecorder()
		w.api.Handler(true).ServeHTTP(response, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/v1/"+query, nil))

		var list client.List
		if err := json.Unmarshal(response.Body.Bytes(), &list); err != nil {
			t.Fatal(err)
		}

		var names []string
		for _, item := range list.Items {
			names = append(names, strings.Join(item.Ref.Parts[:min(2, len(item.Ref.Parts))], "/"))
		}
		if response.Code != http.StatusOK {
			names = []string{rejected}
		}

		if got := strings.Join(names, " "); got != want {
			t.Errorf("%s: got %q, want %q: %s", query, got, want, response.Body)
		}
	}
}
