package consulapi

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/meshd/meshd/agent/source"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/catalogpb"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

// largeCatalog returns 2,000 services with five instances each, on 100 nodes.
func largeCatalog() (items []client.Item) {
	for n := range 100 {
		name := fmt.Sprint("host-", n)
		items = append(items, client.Item{
			Kind: client.KindNode, Name: name, Spec: fmt.Appendf(nil, `{"name":%q}`, name),
			Status: fmt.Appendf(nil, `{"state":"connected","address":"192.0.2.%d:7443"}`, n),
		})
	}

	for n := range 10_000 {
		status := withHealth(catalog.HealthPassing)
		status.Checks = []catalog.CheckState{{Name: "http", Health: catalog.HealthPassing, Output: "200 OK", Since: time.Unix(1e9, 0).UTC()}}

		items = append(items, itemOf(catalog.Instance{
			Service: fmt.Sprint("svc-", n/5), ID: fmt.Sprint("i-", n), Node: fmt.Sprint("host-", n%100), Tags: []string{"v1"},
			MeshAddress: fmt.Sprintf("192.0.2.%d:7443", n%100), Listing: catalog.Listing{Ports: map[string]string{"http": "192.0.2.1:80"}},
			Ports: []catalog.InstancePort{{Name: "http", Port: 80, Default: true, ServerName: fmt.Sprintf("http.i-%d.svc-%d.default", n, n/5)}},
			Meta:  map[string]string{"version": "1.2.3", "commit": "0f1e2d3c4b5a69788796a5b4c3d2e1f0"},
		}, status))
	}

	return items
}

// A replayedWatch is a connection whose watch sends the given updates, and then ends.
type replayedWatch struct {
	grpc.ClientConnInterface
	grpc.ClientStream

	updates [][]byte
}

func (w *replayedWatch) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return w, nil
}

func (*replayedWatch) SendMsg(any) error { return nil }

func (*replayedWatch) CloseSend() error { return nil }

func (w *replayedWatch) RecvMsg(message any) error {
	if len(w.updates) == 0 {
		return io.EOF
	}

	next := w.updates[0]
	w.updates = w.updates[1:]

	update, _ := message.(proto.Message)

	return proto.Unmarshal(next, update)
}

func BenchmarkDownload(b *testing.B) {
	var updates [][]byte

	for items := range slices.Chunk(largeCatalog(), 20) {
		update := new(catalogpb.Update)
		for _, item := range items {
			update.Items = append(update.Items, check.Must(json.Marshal(item)))
		}

		updates = append(updates, check.Must(proto.Marshal(update)))
	}

	updates = append(updates, check.Must(proto.Marshal(&catalogpb.Update{Commit: &catalogpb.Commit{Full: true}})))
	b.ReportAllocs()

	for b.Loop() {
		_, m := newLoadedMirror()
		_ = m.receive(b.Context(), &replayedWatch{updates: updates}) // it ends with the stream

		if len(m.listed) != 10_000 {
			b.Fatal(len(m.listed))
		}
	}
}

func BenchmarkQueries(b *testing.B) {
	const token = "secret"

	s, m := newLoadedMirror()
	m.commit(largeCatalog(), &catalogpb.Commit{Full: true})

	s.cfg.DefaultTokenFile = filepath.Join(b.TempDir(), "token")
	check.NoError(b, os.WriteFile(s.cfg.DefaultTokenFile, []byte(token), 0o600))
	check.NoError(b, os.Chtimes(s.cfg.DefaultTokenFile, time.Time{}, time.Now().Add(-time.Hour)))

	m.who.rights.Load().asked = time.Now().Add(time.Hour)
	s.callers[sha256.Sum256([]byte(token))] = m.who
	handler := s.handler()

	for _, path := range []string{
		"health/service/missing", "health/service/svc-7", "health/node/host-7", "health/state/critical", "health/state/any",
		"catalog/nodes", "catalog/services",
	} {
		b.Run(strings.ReplaceAll(path, "/", "_"), func(b *testing.B) {
			request := httptest.NewRequestWithContext(b.Context(), http.MethodGet, "http://localhost/v1/"+path, nil)
			b.ReportAllocs()

			for b.Loop() {
				response := &httptest.ResponseRecorder{}
				if handler.ServeHTTP(response, request); response.Code != http.StatusOK {
					b.Fatal(response.Code)
				}
			}
		})
	}
}

func BenchmarkAgentQueries(b *testing.B) {
	h := newTestHost(b)

	var files []source.Service

	for n := range 500 {
		files = append(files, source.Service{Origin: "file", Definition: catalog.Definition{
			Name: fmt.Sprint("svc-", n), Port: uint16(8000 + n), Meta: map[string]string{"version": "2.0.0"},
			Checks: []catalog.Check{{Name: "ttl", TTL: catalog.Duration(time.Hour)}},
		}})
	}

	h.apply(b, files, nil)

	for name, handle := range map[string]handler{"services": h.agentServices, "checks": h.agentChecks} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()

			for b.Loop() {
				c := testCall(b.Context(), testCaller(h.Server), "")
				c.status = http.StatusOK
				c.send(check.Must(handle(c)))
			}
		})
	}
}
