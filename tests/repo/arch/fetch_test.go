package arch_test

import (
	"bytes"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
)

// TestServersFetchThroughTheGuard fails for a new HTTP transport in the servers. Only one that
// connects to a fixed address from server.hcl may bypass internal/httpfetch.
func TestServersFetchThroughTheGuard(t *testing.T) {
	t.Parallel()
	fixed := []string{
		"server/internal/notify/",   // webhooks
		"server/client/",            // the SDK, whose caller names the servers
		"server/attest/ecs.go",      // sts_address
		"server/attest/nomad.go",    // the Nomad API
		"server/store/consulstore/", // the store
		"server/store/etcdstore/",   // the store's metrics
	}
	unguarded := regexp.MustCompile(`http\.(Transport\{|DefaultTransport|DefaultClient|Get\(|Post\(|Head\()`)
	root := os.DirFS("../../..")
	tree, err := loadCheckout()
	if err != nil {
		t.Fatal(err)
	}
files:
	for _, f := range tree.Files {
		if !strings.HasPrefix(f.Path, "server/") || strings.HasSuffix(f.Path, "_test.go") {
			continue
		}
		for _, prefix := range fixed {
			if strings.HasPrefix(f.Path, prefix) {
				continue files
			}
		}
		source, err := fs.ReadFile(root, f.Path)
		if err != nil {
			t.Fatal(err)
		}
		if unguarded.Match(source) || bytes.Contains(source, []byte("http.Client{")) && !bytes.Contains(source, []byte("httpfetch.Transport{")) {
			t.Errorf("%s sends HTTP requests without httpfetch.Transport, so a URL could reach a cloud's metadata service", f.Path)
		}
	}
}
