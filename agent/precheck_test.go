package agent_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/agent/identity/join"
	"github.com/meshd/meshd/agent/statedir"
)

// TestCheck: what would keep an agent from running is known before, and nothing is made
// by looking.
func TestCheck(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	token := filepath.Join(dir, "token")
	if err := os.WriteFile(token, []byte("no token"), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, row := range map[string]struct {
		change func(*agent.Config)
		want   error
	}{
		"no token yet":             {func(*agent.Config) {}, join.ErrNoToken},
		"no join token":            {func(c *agent.Config) { c.Join.TokenFile = token }, join.ErrBadToken},
		"a state that others read": {func(c *agent.Config) { c.DataDir = dir }, statedir.ErrTooOpen},
		"no such folder":           {func(c *agent.Config) { c.ServicesDir = filepath.Join(dir, "none") }, os.ErrNotExist},
		"no such file":             {func(c *agent.Config) { c.Proxy.Supervise, c.Proxy.Binary = true, filepath.Join(dir, "none") }, os.ErrNotExist},
	} {
		c := agent.Config{NodeName: "vm-a", DataDir: filepath.Join(dir, "agent"), Join: agent.Join{TokenFile: filepath.Join(dir, "none")}}
		row.change(&c)
		if err := agent.Check(t.Context(), c); !errors.Is(err, row.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
	c := agent.Config{NodeName: "vm-a", Advertise: "nonexistent0", DataDir: filepath.Join(dir, "agent"), Join: agent.Join{TokenFile: filepath.Join(dir, "none")}}
	if err := agent.Check(t.Context(), c); err == nil || errors.Is(err, join.ErrNoToken) {
		t.Errorf("an interface that is not there: %v", err)
	}
	if _, err := os.Stat(filepath.Join(dir, "agent")); err == nil {
		t.Error("the state directory was made")
	}
}
