// Package sdk_test holds what programs that are built on the public packages rely on: all
// that a release offered still compiles, and works against a server of this tree.
package sdk_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/server"
	"github.com/meshd/meshd/server/client"
)

// serve runs a server and returns the address of its admin socket.
func serve(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "state")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s, err := server.New(server.Config{
		DataDir: dir, TrustDomain: "mesh.test", Name: "server-1", Advertise: "127.0.0.1", Listener: listener,
	}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Run: %v", err)
		}
	})
	<-s.Started()
	return "unix://" + filepath.Join(dir, "admin.sock")
}

// TestProgram is a program of a user, written for release bcc4826. Never change it: if it
// fails, the programs of others do.
func TestProgram(t *testing.T) {
	t.Parallel()
	api, err := client.New(client.Config{Address: serve(t), Timeout: 30 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	ctx := t.Context()

	changes := make(chan string, 16)
	watched, stop := context.WithCancel(ctx)
	go func() {
		defer close(changes)
		for event, err := range api.Watch(watched, client.KindIntention, client.Selection{Prefix: "api"}) {
			if err != nil {
				return
			}
			changes <- event.Type + " " + event.Item.Name
		}
	}()
	expect := func(want ...string) {
		t.Helper()
		for _, w := range want {
			if got := <-changes; got != w {
				t.Fatalf("watched %q, want %q", got, w)
			}
		}
	}
	expect(client.EventReset+" ", client.EventPosition+" ")

	spec := func(v any) json.RawMessage {
		raw, err := json.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}
		return raw
	}
	web := intentions.Intention{Source: "web", Destination: "api", Action: intentions.Allow}
	applied, err := api.Apply(ctx, client.ApplyRequest{Resources: []client.Resource{
		{Kind: client.KindService, Spec: spec(catalog.Service{Name: "api", Ports: []catalog.ServicePort{{Name: "http", Protocol: catalog.ProtocolHTTP}}})},
		{Kind: client.KindService, Spec: spec(catalog.Service{Name: "web"})},
		{Kind: client.KindIntention, Spec: spec(web)},
	}})
	if err != nil {
		t.Fatal(err)
	}
	for _, change := range applied.Changes {
		if change.Change != client.ChangeCreated || change.Revision == 0 {
			t.Errorf("%+v", change)
		}
	}
	expect(client.EventPut+" web → api", client.EventPosition+" ")

	for source, allowed := range map[string]bool{"web": true, "cron": false} {
		access, err := api.Check(ctx, client.AccessRequest{Source: source, Destination: "api", Method: "GET", Path: "/"})
		if err != nil || access.Allowed != allowed {
			t.Errorf("%s calls api: %+v, %v", source, access, err)
		}
	}

	key, err := web.Key()
	if err != nil {
		t.Fatal(err)
	}
	ref := client.IntentionRef(key)
	item, err := api.Get(ctx, ref)
	if err != nil || item.Revision != applied.Changes[2].Revision {
		t.Fatalf("%+v, %v", item, err)
	}
	if _, err := api.Delete(ctx, ref, item.Revision+1); client.CodeOf(err) != client.CodeConflict {
		t.Errorf("deleted at another revision: %v", err)
	}
	if _, err := api.Delete(ctx, ref, item.Revision); err != nil {
		t.Fatal(err)
	}
	expect(client.EventDelete+" web → api", client.EventPosition+" ")
	stop()
	for range changes {
	}

	history, err := api.History(ctx, client.HistorySelection{Source: "web"})
	if err != nil || len(history.Transactions) != 2 {
		t.Fatalf("%+v, %v", history, err)
	}
	if _, err := api.Undo(ctx, client.UndoRequest{Revision: history.Transactions[0].Revision}); err != nil {
		t.Fatal(err)
	}
	if _, err := api.Get(ctx, ref); err != nil {
		t.Errorf("after the undo: %v", err)
	}

	made, err := api.CreateToken(ctx, client.TokenRequest{Description: "sdk", Policies: []string{catalog.PolicyReadOnly}})
	if err != nil || made.Secret == "" {
		t.Fatalf("%+v, %v", made.Token, err)
	}
	all, err := api.Tokens(ctx)
	if err != nil || !slices.ContainsFunc(all.Tokens, func(k client.Token) bool { return k.Accessor == made.Token.Accessor }) {
		t.Errorf("%+v, %v", all, err)
	}

	_, err = api.Get(ctx, client.Ref{Kind: client.KindNode, Parts: []string{"vm-a"}})
	var refusal *client.Error
	if !errors.As(err, &refusal) || refusal.Code != client.CodeNotFound || refusal.Message != fmt.Sprintf("node %s does not exist", "vm-a") {
		t.Errorf("%v", err)
	}
}
