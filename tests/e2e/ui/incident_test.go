//go:build integration

package ui_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/meshd/meshd/tests/testutil/machines"
)

const payments = `
namespace "checkout" {}
intention "checkout/inventory-reservations" "payment-authorization-api" {
  rules = [{ action = "allow", path_prefix = "/v1/" }]
}
intention "payment-authorization-api" "ledger" { action = "allow" }
`

const reservations = `
service "inventory-reservations" {
  namespace = "checkout"
  upstream "default/payment-authorization-api" { local_port = 9001 }
}
`

// serve runs an application on a host until it is closed, or the test ends.
func serve(h *machines.Host, handler http.Handler) *http.Server {
	app := &http.Server{Handler: handler}
	listener := h.Listen("127.0.0.1:8080")

	go func() { _ = app.Serve(listener) }()

	return app
}

// paymentAPI rejects logins, and fails charges while the ledger is down.
func paymentAPI(call func(string) string) http.Handler {
	mux := http.NewServeMux()

	mux.HandleFunc("/v1/login", func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusUnauthorized) })
	mux.HandleFunc("/v1/rates", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("/v1/charges/", func(w http.ResponseWriter, _ *http.Request) {
		if !strings.HasPrefix(call("POST 9002/entries"), "200") {
			w.WriteHeader(http.StatusInternalServerError)
		}
	})

	return mux
}

// TestIncident follows one outage through the pages for incidents, silences, endpoints and live requests.
// The calls go from inventory-reservations to payment-authorization-api, and from there to ledger.
func TestIncident(t *testing.T) {
	m := newMesh(t, 1)
	m.apply(payments)

	front, api, store := m.AddMachine("vm-1"), m.AddMachine("vm-2"), m.AddMachine("vm-3")
	healthy := http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})
	ledger := serve(store, healthy)
	serve(api, paymentAPI(caller(api)))

	m.join(store, fmt.Sprintf(backend, "ledger", "v1", ""))
	m.join(api, fmt.Sprintf(backend, "payment-authorization-api", "v1", `upstream "ledger" { local_port = 9002 }`))
	m.join(front, reservations)

	call := caller(front)
	keepCalling(t, call, "POST 9001/v1/charges/17", 10)

	stage := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		switch act := req.FormValue("do"); act {
		case "stop ledger":
			_ = ledger.Close()
		case "start ledger":
			serve(store, healthy)
		case "burst":
			for range 200 { // a proxy drops the records of a burst above flow.MaxRecords
				call("GET 9001/v1/rates")
			}
		default:
			_, _ = fmt.Fprint(w, call(act))
		}
	}))
	defer stage.Close()

	m.browse("incident", "STAGE="+stage.URL)
}
