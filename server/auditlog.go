package server

import (
	"cmp"
	"context"
	"log/slog"
	"path/filepath"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/server/audit"
	"github.com/meshd/meshd/server/meshpb"
)

// Audit is the audit block of server.hcl.
type Audit struct {
	// FileMiB is the size at which the log is rotated (default 64). Retain is the number of rotated files to keep (default 16).
	FileMiB int `json:"file_mib,omitempty"`
	Retain  int `json:"retain,omitempty"`
}

func (c Audit) withDefaults() Audit {
	return Audit{FileMiB: cmp.Or(c.FileMiB, 64), Retain: cmp.Or(c.Retain, 16)}
}

func (c Audit) validate(p *catalog.Problems) {
	if c.FileMiB < 0 {
		p.Add("audit.file_mib", "must not be negative, got %d", c.FileMiB)
	}
	if c.Retain < 0 {
		p.Add("audit.retain", "must not be negative, got %d", c.Retain)
	}
}

func auditDir(config Config) string { return filepath.Join(config.DataDir, "audit") }

// newAuditLog returns the log in the server's state directory. It gets its key from the keyring.
func newAuditLog(config Config, server string, log *slog.Logger) *audit.Log {
	return audit.New(audit.Config{
		Dir: auditDir(config), Server: server, FileBytes: int64(config.Audit.FileMiB) << 20, Files: config.Audit.Retain,
	}, log)
}

func (m *member) clusterAudit() audit.Cluster {
	return audit.Cluster{Local: m.audit, Peers: func() map[string]audit.Peer {
		all := map[string]audit.Peer{}
		for _, p := range m.peers() {
			all[p.Name] = func(ctx context.Context, query []byte) ([]byte, error) {
				return p.Call(ctx, meshpb.Peer_ReadAudit_FullMethodName, query)
			}
		}
		return all
	}}
}
