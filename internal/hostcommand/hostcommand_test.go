package hostcommand_test

import (
	"encoding/json"
	"errors"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/fair"
	"github.com/meshd/meshd/internal/hostcommand"
	"github.com/meshd/meshd/proxy/flow"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestCommandsAndTheirPreviousForm(t *testing.T) {
	for previous, command := range map[string]hostcommand.Command{
		`{"want":"old-proxies","detail":{}}`: {Action: hostcommand.ListOldProxies},
		`{"want":"old-proxies","detail":{"nodes":["a"],"close_within":"5s"}}`: {
			Action: hostcommand.CloseOldProxies, Within: catalog.Duration(5 * time.Second), Nodes: []string{"a"},
		},
	} {
		var noOwner fair.Owner

		current := hostcommand.Encode(command, noOwner)

		for _, message := range []string{string(current), previous} {
			if got, ok := hostcommand.Decode([]byte(message)); !ok || !cmp.Equal(got, command) {
				t.Errorf("%s: got %+v, %t, want %+v", message, got, ok, command)
			}
		}

		var query flow.Query
		check.NoError(t, json.Unmarshal(current, &query))

		if got := string(check.Must(json.Marshal(query))); got != previous {
			t.Errorf("the previous release reads %s, want %s", got, previous)
		}
		if err := query.Validate(); !errors.Is(err, flow.ErrQuery) {
			t.Errorf("%s as a traffic query: got %v, want it to be invalid", previous, err)
		}
	}
}

func FuzzValidQueryIsNoCommand(f *testing.F) {
	f.Add("old-proxies", []byte(`{"close_within":"1s"}`))
	f.Add(string(flow.Memory), []byte(`{"close_within":"1s","command":{"action":"close-old-proxies"}}`))

	f.Fuzz(func(t *testing.T, want string, detail []byte) {
		_, _ = hostcommand.Decode(detail) // it must not panic

		query := flow.Query{Want: flow.Want(want), Detail: new(json.RawMessage(detail))}
		message, err := json.Marshal(query)

		if _, isCommand := hostcommand.Decode(message); isCommand && err == nil && query.Validate() == nil {
			t.Errorf("%s is both a valid query and a command", message)
		}
	})
}
