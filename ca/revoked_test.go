package ca_test

import (
	"crypto/x509"
	"encoding/json"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/catest"
	"github.com/meshd/meshd/ca/provider"
	"github.com/meshd/meshd/ca/spiffe"
)

func TestRevokedKeys(t *testing.T) {
	const td = catest.TrustDomain
	f := catest.NewFactory(provider.Config{})
	old, stored := catest.Open(t, f)
	next, _ := catest.Open(t, f)
	cross, err1 := f.CrossSign(stored, next.Root(), time.Now())
	req, _, err2 := ca.NewSignRequest(spiffe.Service(td, "default", "web"))
	chain, err3 := next.Sign(t.Context(), req)
	before, err4 := old.Roots(t.Context())
	after, err5 := next.Roots(t.Context())
	if err := errors.Join(err1, err2, err3, err4, err5); err != nil {
		t.Fatal(err)
	}
	both := before.Merge(after)
	for name, row := range map[string]struct {
		bundle ca.Bundle
		want   error
	}{
		"by the cross-signature": {before, nil},
		"the old root has left":  {both.Without(td, ca.KeyOf(old.Root())), nil},
		"the new root has left":  {both.Without(td, ca.KeyOf(next.Root())), ca.ErrRevoked},
		"another key":            {both.Revoke(ca.Hash{1}), nil},
		"its key":                {both.Revoke(ca.Hash{255}, ca.KeyOf(chain[0]), ca.Hash{}), ca.ErrRevoked},
		"its issuer, merged":     {before.Merge(after.Revoke(ca.KeyOf(chain[1]))), ca.ErrRevoked},
	} {
		if _, _, err := ca.VerifyPeer(row.bundle, append(chain.DER(), cross.Raw), time.Now(), x509.ExtKeyUsageClientAuth, ca.AcceptAny); !errors.Is(err, row.want) {
			t.Errorf("%s: %v, want %v", name, err, row.want)
		}
	}
}

func FuzzKeys(f *testing.F) {
	two, _ := json.Marshal(ca.Keys{{1}, {2}})
	f.Add(two)
	f.Add([]byte(`"AAAA"`))
	f.Fuzz(func(t *testing.T, data []byte) {
		var keys, again ca.Keys
		if json.Unmarshal(data, &keys) != nil {
			return
		}
		if data, _ = json.Marshal(keys); json.Unmarshal(data, &again) != nil || !slices.Equal(keys, again) {
			t.Errorf("%v became %v", keys, again)
		}
	})
}
