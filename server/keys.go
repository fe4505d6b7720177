package server

import (
	"cmp"
	"context"
	"path/filepath"
	"time"

	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/jwtsvid"
	"github.com/meshd/meshd/server/keyring"
	"github.com/meshd/meshd/server/meshpb"
	"github.com/meshd/meshd/server/peering"
	"github.com/meshd/meshd/server/state"
)

// keyUses lists every secret that is wrapped under the cluster key, so that a rotation and a restore can move it to another key.
// The keyring refuses to wrap anything else. A secret is found as a base64 string anywhere in the JSON of its record.
func keyUses(trustDomain string) []keyring.Use {
	authority := provider.Factory{TrustDomain: trustDomain}.Purposes()
	return []keyring.Use{
		keyring.InTable(state.Authorities, authority...),
		keyring.InTable(state.Trusts, authority...),
		keyring.InTable(state.CADrills, authority...),
		keyring.InTable(state.CARequests, authority...),
		keyring.InRecords(state.JWTKeys, jwtsvid.Purpose, func(_ string, raw []byte) (purposes []string) {
			keys, _ := state.JWTKeys.Read(state.Singleton{}, raw) // a corrupt record has no usable key
			for _, key := range keys {
				purposes = append(purposes, jwtsvid.Purpose+key.ID)
			}
			return purposes
		}),
		keyring.ByPath(state.ACMEAccounts),
		keyring.ByPath(state.ACMECertificates),
		keyring.InTable(state.Pairings, peering.KeyPurpose),
		keyring.Outside(signer.LeafPurpose), // rewrapping the CA makes each server renew its certificate
	}
}

func (c Config) keyFile() string {
	return cmp.Or(c.ClusterKeyFile, filepath.Join(c.DataDir, "cluster.key"))
}

// openKeys reads the cluster keys of a server whose key file exists.
func openKeys(config Config, name string) (*keyring.Ring, error) {
	return keyring.Open(keyring.Config{
		TrustDomain: config.TrustDomain, Server: name, File: config.keyFile(), Copy: filepath.Join(config.DataDir, "keyring.json"),
		AuditDir: auditDir(config), Uses: keyUses(config.TrustDomain),
	})
}

func (m *member) rotator() keyring.Rotator {
	return keyring.Rotator{
		Ring: m.keys, State: m.state, Log: m.log,
		Peers: func() map[string]keyring.Peer {
			all := map[string]keyring.Peer{}
			for _, p := range m.peers() {
				all[p.Name] = func(ctx context.Context) ([]byte, error) {
					return p.Call(ctx, meshpb.Peer_ClusterKeys_FullMethodName, nil)
				}
			}
			return all
		},
		Snapshot: m.extraSnapshot,
	}
}

// extraSnapshot takes a snapshot ahead of the schedule, unless scheduled snapshots are off.
func (m *member) extraSnapshot(ctx context.Context) error {
	if m.live.now().Snapshots.schedule().Interval == 0 {
		return nil
	}
	_, err := m.keeper.Take(ctx, time.Now())
	return err
}

// runAudit writes the audit log once its signing key is known.
func (m *member) runAudit(ctx context.Context) error {
	select {
	case <-m.keyFollower.Signing():
		return m.audit.Run(ctx)
	case <-ctx.Done():
		return nil
	}
}
