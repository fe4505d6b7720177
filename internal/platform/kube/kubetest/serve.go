package kubetest

import (
	"encoding/pem"
	"errors"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"

	"github.com/meshd/meshd/internal/platform/kube"
)

// Serve serves HTTPS at a listener on 127.0.0.1, or at a new one if that is nil. It writes the
// files of the connection into dir.
func (a *API) Serve(l net.Listener, dir string) (to kube.Connection, stop func(), err error) {
	s := httptest.NewUnstartedServer(a)
	if l != nil {
		_ = s.Listener.Close()
		s.Listener = l
	}
	s.EnableHTTP2 = true
	s.StartTLS()
	to = kube.Connection{Address: s.URL, TokenFile: filepath.Join(dir, "kubernetes.token"), CAFile: filepath.Join(dir, "kubernetes-ca.pem")}
	root := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw})
	stop = func() {
		_ = s.Config.Close() // ends the watches, which Close would wait for
		s.Close()
	}
	return to, stop, errors.Join(os.WriteFile(to.TokenFile, []byte("stand-in\n"), 0o600), os.WriteFile(to.CAFile, root, 0o600))
}
