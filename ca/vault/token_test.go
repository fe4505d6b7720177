package vault_test

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/vault"
)

func TestARefusedSecretIDIsSentOnce(t *testing.T) {
	var failures atomic.Int32
	standIn := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); strings.Contains(string(body), "outdated") {
			failures.Add(1)
			http.Error(w, `{"errors": ["invalid role or secret ID"]}`, http.StatusBadRequest)
			return
		}
		_, _ = io.WriteString(w, `{"auth": {"client_token": "t"}}`)
	}))
	defer standIn.Close()
	file := filepath.Join(t.TempDir(), "secret")
	backend := vault.New(vault.Config{Address: standIn.URL, AppRole: vault.AppRole{SecretIDFile: file}})
	for _, step := range []struct {
		secret   string
		written  int64
		failures int32
		want     error
	}{{"outdated", 1, 1, ca.ErrIssuer}, {"outdated", 2, 2, ca.ErrIssuer}, {"good", 2, 2, nil}} {
		if err := errors.Join(os.WriteFile(file, []byte(step.secret), 0o600), os.Chtimes(file, time.Time{}, time.Unix(step.written, 0))); err != nil {
			t.Fatal(err)
		}
		for range 6 {
			if err := backend.Check(t.Context()); !errors.Is(err, step.want) || failures.Load() != step.failures {
				t.Fatalf("%+v: %v, after %d failed logins", step, err, failures.Load())
			}
		}
	}
}

func TestLaggingStandby(t *testing.T) {
	var behind atomic.Int32
	standIn := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if behind.Add(-1) >= 0 {
			w.WriteHeader(http.StatusPreconditionFailed)
		}
		_, _ = io.WriteString(w, "{}")
	}))
	defer standIn.Close()
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte("t"), 0o600); err != nil {
		t.Fatal(err)
	}
	for requests, want := range map[int32]error{2: nil, 100: ca.ErrUnavailable} {
		behind.Store(requests)
		if err := vault.New(vault.Config{Address: standIn.URL, TokenFile: file}).Check(t.Context()); !errors.Is(err, want) {
			t.Errorf("behind for %d requests: %v, want %v", requests, err, want)
		}
	}
}
