package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/failpoint"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/acl"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/internal/signer"
	"github.com/meshd/meshd/server/pki"
	"github.com/meshd/meshd/server/pki/rotation"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

var (
	// ErrTrustDomain indicates that the stored cluster's trust domain differs from the configured one.
	ErrTrustDomain = signer.ErrTrustDomain
	// ErrTooOld indicates that the cluster uses features that this binary does not support.
	ErrTooOld = errors.New("this version is too old for the cluster")
)

// leadInterval is how often a server waiting for the cluster record checks whether it is the leader.
const leadInterval = 100 * time.Millisecond

// authorityRetry is the retry interval while a new cluster waits for its external CA.
const authorityRetry = 3 * time.Second

// awaitCluster returns nil once the store contains the configured cluster. If the store is empty, the leader creates the cluster and the other
// servers wait.
func (m *member) awaitCluster(ctx context.Context) error {
	for {
		snapshot, wait := m.state.Snapshot(), leadInterval
		where, _ := m.engine.Current()
		if m.leading() || where != client.StoreRaft && needsBootstrap(snapshot) {
			err := bootstrap(ctx, m.config, m.state, m.caFactory(), m.log)
			if errors.Is(err, ca.ErrUnavailable) {
				m.log.WarnContext(ctx, "cannot create the cluster while its CA is unavailable; retrying", slog.Any("error", err))
				wait = authorityRetry
			} else if !errors.Is(err, store.ErrNoLeader) && !errors.Is(err, store.ErrUnknownOutcome) {
				return err
			}
		} else if cluster, exists := state.Clusters.Get(snapshot, state.Singleton{}); exists {
			return checkCluster(m.config, cluster)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-m.state.Changed(snapshot):
		case <-time.After(wait):
		}
	}
}

// needsBootstrap reports whether an external store still needs bootstrapping. With such a store there is no leader until a server is serving, so
// all servers try and the first one wins.
func needsBootstrap(s *state.Snapshot) bool {
	return state.Clusters.Len(s) == 0 || state.Tokens.Len(s) == 0
}

// bootstrap creates the cluster in an empty store, or checks that the stored cluster matches the configuration.
func bootstrap(ctx context.Context, config Config, st *state.State, factory provider.Factory, log *slog.Logger) error {
	now := time.Now().UTC()
	first, err := firstAuthority(ctx, st, factory, now)
	if err != nil {
		return fmt.Errorf("create the cluster's CA: %w", err)
	}
	token, err := firstToken(config, st, now)
	if err != nil {
		return err
	}
	failpoint.Point(failpoint.KeyWriteBefore)
	_, err = st.Update(ctx, func(tx *state.Tx) error {
		cluster, exists := state.Clusters.Get(tx, state.Singleton{})
		if exists {
			return checkCluster(config, cluster)
		}
		fresh := state.Cluster{TrustDomain: config.TrustDomain, FeatureLevel: catalog.MinFeatureLevel, Created: now, CreatorLevel: catalog.FeatureLevel}
		if err := state.Clusters.Put(tx, state.Singleton{}, fresh); err != nil {
			return fmt.Errorf("create the cluster: %w", err)
		}
		if err := state.Namespaces.Put(tx, catalog.DefaultNamespace, catalog.Namespace{Name: catalog.DefaultNamespace}); err != nil {
			return fmt.Errorf("create the cluster: %w", err)
		}
		if first.State == nil {
			return errors.New("create the cluster: its record is missing from the store")
		}
		return pki.Save(tx, rotation.Trust{Signer: first})
	})
	failpoint.Point(failpoint.KeyWriteAfter)
	if err != nil || token == nil {
		return err
	}
	stored, revoked := false, false
	_, err = st.Update(ctx, func(tx *state.Tx) error {
		_, revoked = state.RevokedSecrets.Get(tx, acl.Hash([]byte(token.secret)))
		if stored = state.Tokens.Len(tx) == 0 && !revoked; !stored {
			return nil
		}
		return state.Tokens.Put(tx, acl.Hash([]byte(token.secret)), token.record)
	})
	if err != nil {
		return fmt.Errorf("store the initial admin token: %w", err)
	}
	if revoked {
		log.WarnContext(ctx, "no API token exists and the bootstrap token was revoked; create a token on this server with meshctl token create --policy admin",
			slog.String("path", token.path))
	}
	if !stored {
		return token.forget() // another server won, so its token is the valid one
	}
	log.InfoContext(ctx, "the initial admin token is stored in a file", slog.String("path", token.path))
	return nil
}

// firstAuthority creates the configured CA, unless the cluster already exists.
func firstAuthority(ctx context.Context, st *state.State, factory provider.Factory, now time.Time) (rotation.Authority, error) {
	if state.Clusters.Len(st.Snapshot()) > 0 {
		return rotation.Authority{}, nil
	}
	if newest, err := st.Fresh(ctx); err != nil || state.Clusters.Len(newest) > 0 {
		return rotation.Authority{}, err
	}
	made, err := factory.Create(ctx, "", now)
	if err != nil {
		return rotation.Authority{}, err
	}
	return pki.Encode(made)
}

func checkCluster(config Config, cluster state.Record[state.Cluster]) error {
	switch {
	case cluster.Err != nil:
		return fmt.Errorf("read the cluster record: %w", cluster.Err)
	case cluster.Value.TrustDomain != config.TrustDomain && config.Store != (Stores{}):
		return fmt.Errorf("%w: the store contains the state of %q, but trust_domain is %q; change it back, or use a different prefix",
			ErrTrustDomain, cluster.Value.TrustDomain, config.TrustDomain)
	case cluster.Value.TrustDomain != config.TrustDomain:
		return fmt.Errorf("%w: %s contains the state of %q, but trust_domain is %q; change it back, or use a different data_dir",
			ErrTrustDomain, config.DataDir, cluster.Value.TrustDomain, config.TrustDomain)
	case cluster.Value.FeatureLevel > catalog.FeatureLevel:
		return fmt.Errorf("%w: the cluster is at feature level %d, but this binary supports only level %d; start a newer version",
			ErrTooOld, cluster.Value.FeatureLevel, catalog.FeatureLevel)
	default:
		return nil
	}
}

// adminToken is the first token: the file with its secret, and its record for the store.
type adminToken struct {
	path, secret string
	record       acl.Token
	made         bool // created during this startup
}

// forget removes the file if this startup created it. Its token was never stored.
func (t *adminToken) forget() error {
	if !t.made {
		return nil
	}
	if err := os.Remove(t.path); err != nil {
		return fmt.Errorf("remove the unused admin token: %w", err)
	}
	return nil
}

// firstToken returns the token to store if there is none. A new one is on disk before it is stored,
// so a crash in between loses nothing: the next start finds the file.
func firstToken(config Config, st *state.State, now time.Time) (*adminToken, error) {
	if state.Tokens.Len(st.Snapshot()) > 0 {
		return nil, nil
	}
	path := config.BootstrapTokenFile
	if path == "" {
		path = filepath.Join(config.DataDir, "admin.token")
	}
	token, err := readFirstToken(path, now)
	// A crash before the token was stored may leave an empty file.
	if config.BootstrapTokenFile != "" || !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, errEmptyToken) {
		return token, err
	}
	record, secret := acl.NewToken(acl.PolicyAdmin, firstTokenText, now)
	if err := system.WriteDurably(path, []byte(secret+"\n")); err != nil {
		return nil, fmt.Errorf("save the initial admin token: write %s: %w", path, err)
	}
	return &adminToken{path: path, secret: secret, record: record, made: true}, nil
}

// firstTokenText describes the first admin token.
const firstTokenText = "bootstrap"

var errEmptyToken = errors.New("the file is empty")

// readFirstToken reads the operator-supplied token. The error wraps fs.ErrNotExist if the file is missing.
func readFirstToken(path string, now time.Time) (*adminToken, error) {
	secret, err := readSecret(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read the initial admin token: %w; write your own secret to the file, or remove bootstrap_token_file to have one generated", err)
	}
	if err != nil {
		return nil, fmt.Errorf("read the initial admin token: %w", err)
	}
	record, err := acl.AdoptToken(secret, acl.PolicyAdmin, firstTokenText, now)
	if err != nil {
		if secret == "" {
			err = errEmptyToken
		}
		return nil, fmt.Errorf("read the initial admin token from %s: %w; write a different secret to the file, or remove the file and bootstrap_token_file to have one generated", path, err)
	}
	return &adminToken{path: path, secret: secret, record: record}, nil
}
