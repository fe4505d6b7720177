package registry_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/tests/testutil/check"
)

// Tools such as "cp -p" can change a file without changing its inode, size or modification time.
func TestEditWithPreservedMetadata(t *testing.T) {
	f := newFolder(t)
	f.write("web.hcl", web)

	path := filepath.Join(f.path, "web.hcl")
	modified := check.Must(os.Stat(path)).ModTime()

	r := f.open(time.Hour)
	later := time.Now().Add(time.Minute)
	r.Scan(later)

	check.Eventually(t, "the file system's clock advances", func() bool {
		f.write("web.hcl", strings.ReplaceAll(web, "9002", "9003"))

		return check.Must(os.Stat(path)).ModTime().After(modified)
	})
	check.NoError(t, os.Chtimes(path, modified, modified))
	r.Scan(later)

	if port := definitions(r)[0].WithDefaults().Ports[0].Port; port != 9003 {
		t.Errorf("got port %d, want 9003", port)
	}
}
