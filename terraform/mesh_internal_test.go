package terraform

import (
	"strings"
	"testing"
)

func TestEmptyCAFileIsNamed(t *testing.T) {
	m := &mesh{settings: settings{address: "127.0.0.1:7400", rootsFile: "roots.pem"}}

	_, err := m.client(nil)
	if err == nil || !strings.Contains(err.Error(), "roots.pem is empty") {
		t.Errorf("got %v, want an error that names the file", err)
	}
}
