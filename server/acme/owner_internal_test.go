package acme

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/server/state"
	"github.com/meshd/meshd/server/store"
)

func withManager(t *testing.T, test func(*testing.T, *Manager)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		log := slog.New(slog.DiscardHandler)
		s := state.New(store.NewMemory(), log)
		go func() { _ = s.Run(t.Context()) }()
		<-s.Ready()
		test(t, New(Config{State: s, Key: ca.GenerateClusterKey(), Log: log}))
	})
}

func TestAnUnusedKeyComesBackOnlyForTheSameOrder(t *testing.T) {
	t.Parallel()
	withManager(t, func(t *testing.T, m *Manager) {
		t.Helper()
		id, old := state.GatewayPart{Gateway: catalog.Name{Namespace: "gone", Name: "edge"}, Name: "a"}, tlscert.ACME{Hosts: []string{"a.test"}}
		_, wrapped, err := newKey(tlscert.P256, m.cfg.Key, state.ACMECertificates.Path(id))
		if err != nil {
			t.Fatal(err)
		}
		unused := state.ACMECertificate{Unused: time.Now(), Issued: state.IssuedCertificate{For: contentHash(old), Account: Issuer{}.account(), Chain: [][]byte{{1}}, Wrapped: wrapped}}
		giveUp := func(c *state.ACMECertificate) { *c = unused }
		delivered := func() bool {
			d, _ := Deliver(m.cfg.State.Snapshot(), m.cfg.Key, id, tlscert.Spec{ACME: &old})
			return d.Pair != nil
		}
		for name, w := range map[string]certRequest{"same": {spec: old, refused: errNoHost}, "other hosts": {refused: errNoHost}, "forbidden": {spec: old, refused: errors.New("no")}} {
			if m.record(t.Context(), id, giveUp); delivered() {
				t.Errorf("%s: delivered before the leader has looked", name)
			}
			w.id, w.have = id, unused
			if m.advance(t.Context(), w, time.Now()); delivered() != (name == "same") {
				t.Errorf("%s: delivered: %v", name, delivered())
			}
		}
		m.record(t.Context(), id, giveUp)
		if m.prune(t.Context(), m.cfg.State.Snapshot(), nil, time.Now()); state.ACMECertificates.Len(m.cfg.State.Snapshot()) > 0 {
			t.Error("it has outlived its namespace")
		}
	})
}

func TestGatewaysShareOnlyExternalAccounts(t *testing.T) {
	t.Parallel()
	withManager(t, func(t *testing.T, m *Manager) {
		t.Helper()
		for _, issuer := range []Issuer{{Name: "open"}, {Name: "bound", EABKeyID: "id"}} {
			for _, gateway := range []string{"a", "b", "a"} {
				name, owner := m.accountOf(issuer, catalog.Name{Namespace: "default", Name: gateway})
				if _, _, err := m.loadAccount(t.Context(), name, owner); err != nil {
					t.Fatal(err)
				}
			}
		}
		s := m.cfg.State.Snapshot()
		m.pruneAccounts(t.Context(), s)
		if made, left := state.ACMEAccounts.Len(s), state.ACMEAccounts.Len(m.cfg.State.Snapshot()); made != 3 || left != 1 {
			t.Errorf("%d accounts, and %d without the gateways; want 3 and 1", made, left)
		}
	})
}

func TestSharedAccountCanBeTurnedOff(t *testing.T) {
	t.Parallel()
	withManager(t, func(t *testing.T, m *Manager) {
		t.Helper()
		for _, share := range []bool{true, false} {
			issuer := Issuer{Name: "open", ShareAccount: share}
			a, _ := m.accountOf(issuer, catalog.Name{Namespace: "default", Name: "a"})
			b, _ := m.accountOf(issuer, catalog.Name{Namespace: "default", Name: "b"})
			_, err := m.cfg.State.Update(t.Context(), func(tx *state.Tx) error { return state.ACMEAccounts.Put(tx, a, state.ACMEAccount{URL: "registered"}) })
			if err != nil || (a == b) != share {
				t.Errorf("share_account = %v: accounts %s and %s, %v", share, a, b, err)
			}
		}
	})
}

func TestProfileLimitsHosts(t *testing.T) {
	t.Parallel()
	const letsEncrypt = "https://acme-v02.api.letsencrypt.org/directory" // permit does no I/O
	for _, row := range []struct {
		directory, profile string
		hosts              int
		ok                 bool
	}{{letsEncrypt, "shortlived", 25, true}, {letsEncrypt, "tlsserver", 26, false}, {letsEncrypt, "", 100, true}, {"https://ca.test/", "tlsserver", 26, true}} {
		issuers := Issuers{{Directory: row.directory, Gateways: []string{"edge"}}}
		_, err := issuers.permit(catalog.Name{Namespace: "default", Name: "edge"}, tlscert.ACME{Profile: row.profile, Hosts: make([]string, row.hosts)})
		if (err == nil) != row.ok {
			t.Errorf("%+v: %v", row, err)
		}
	}
}
