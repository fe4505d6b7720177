//go:build integration

package ui_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/tests/testutil/check"
)

const edgeGateway = `
gateway "edge" {
  listeners = [{ name = "http", port = 8000, protocol = "http" }, { name = "https", port = 8443, protocol = "https" }]
  certificate "company" {
    cert_file = "ui.crt"
    key_file  = "ui.key"
  }
  site "shop" {
    hosts     = [%q]
    listeners = ["http"]
    service   = "api"
  }
  site "admin" {
    hosts   = ["mesh.example.com"]
    service = "api"
    access = [{
      paths = ["/&lt;b&gt;"]
      basic_auth = {
        realm = "<img src=x onerror=alert(1)>"
        users = { ann = "$2y$10$HASHHASHHASHHASHHASHHASHHASHHASHHASHHASHHASHHASHHASH." }
      }
    }]
  }
}
namespace "batch" {}
`

const edgeService = `
service "edge" {
  gateway {}
}
`

// TestGateways checks the gateway pages and the overview while a site works, is scanned, and then loses its hostname.
// While the site builds up its history, the script checks the button that allows a denied call.
func TestGateways(t *testing.T) {
	m := newMesh(t, 1)
	m.apply(fmt.Sprintf(edgeGateway, "shop.example.com"))
	m.backend("vm-2", 0, fmt.Sprintf(backend, "api", "v1", ""))

	front := m.AddMachine("vm-1")
	for _, name := range []string{"ui.crt", "ui.key"} {
		content := check.Must(os.ReadFile(filepath.Join(m.Servers[0].Machine.Dir, name)))
		front.Write(string(content), 0o600, "gateways", "default", "edge", name)
	}
	m.join(front, edgeService+callers)

	// A single early failure would keep the error rate above zero.
	m.awaitHealthy(4)
	m.Meshctl("intention", "allow", "edge", "api", "--wait")

	call := caller(front)
	keepCalling(t, call, "GET 8000/ shop.example.com", 10)

	stage := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		_, _ = fmt.Fprint(w, call(req.FormValue("do")))
	}))
	defer stage.Close()

	typo := front.Write(fmt.Sprintf(edgeGateway, "shop.example.org"), 0o600, "typo.hcl")
	m.browse("gateways", "STAGE="+stage.URL, "TYPO="+typo)
}
