package consulapi

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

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
		status.Checks = []catalog.CheckState{{Name: "http", Health: catalog.HealthPassing, Output: "200 OK"}}

		items = append(items, itemOf(catalog.Instance{
			Service: fmt.Sprint("svc-", n/5), ID: fmt.Sprint("i-", n), Node: fmt.Sprint("host-", n%100), Tags: []string{"v1"},
			MeshAddress: fmt.Sprintf("192.0.2.%d:7443", n%100), Ports: []catalog.InstancePort{{Name: "http", Port: 80, Default: true}},
		}, status))
	}

	return items
}

func BenchmarkQueries(b *testing.B) {
	const token = "secret"

	s, m := newLoadedMirror()
	m.commit(largeCatalog(), &catalogpb.Commit{Full: true})

	s.cfg.DefaultTokenFile = filepath.Join(b.TempDir(), "token")
	check.NoError(b, os.WriteFile(s.cfg.DefaultTokenFile, []byte(token), 0o600))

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
