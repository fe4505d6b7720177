package server_test

import (
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/server"
)

// TestCheckOfTrustDomain: another trust domain is refused without reading the state, which a member
// of a cluster can't do alone. Once the state is gone, any will do.
func TestCheckOfTrustDomain(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(privateDir(t), "server")
	if problem := damagedStart(t, dir, http.MethodPut); problem != "" {
		t.Fatal(problem)
	}
	refused := func(domain string) bool {
		err := server.Check(t.Context(), server.Config{TrustDomain: domain, DataDir: dir, Bind: "127.0.0.10"})
		return errors.Is(err, server.ErrTrustDomain)
	}
	if refused(trustDomain) {
		t.Error("the trust domain of the state is refused")
	}
	if !refused("other.test") {
		t.Error("another trust domain passes")
	}
	if err := os.RemoveAll(filepath.Join(dir, "store")); err != nil {
		t.Fatal(err)
	}
	if refused("other.test") {
		t.Error("another trust domain is refused although there is no state")
	}
}
