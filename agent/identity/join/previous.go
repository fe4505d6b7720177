package join

import (
	"context"
	"crypto"
	"fmt"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/server/meshpb"
)

// addPrevious signs the request's new key with the host's previous node key, if it has one. The servers then know that the host is not a
// different machine that asks for the same name.
func (c Config) addPrevious(req *meshpb.JoinRequest) error {
	if c.Previous == nil {
		return nil
	}
	signer, ok := c.Previous.TLS().PrivateKey.(crypto.Signer)
	if !ok {
		return fmt.Errorf("%w: the previous node key cannot be used for signing", ErrState)
	}
	signature, err := ca.HostProof{Node: req.GetNode(), CSR: req.GetCsr()}.Sign(signer)
	if err != nil {
		return fmt.Errorf("%w: %w", ErrState, err)
	}
	req.Previous = &meshpb.HostCertificate{Chain: c.Previous.Chain().DER(), Signature: signature}
	return nil
}

// Expired explains that a host's node certificate has expired, and how the host gets a new one. lastError is why the latest attempt to join
// failed, or "".
func (c Config) Expired(at time.Time, lastError string) string {
	text := fmt.Sprintf("the node certificate expired at %s, because this host was off or could not reach the servers for too long, or its clock is wrong",
		at.UTC().Format(time.RFC3339))
	if lastError != "" {
		text += " (" + lastError + ")"
	}
	todo := fmt.Sprintf("run %s on a machine where you are logged in, and save the output to %s on this host",
		shell.Command("meshctl token join --node %s --replace", c.Node), c.TokenFile)
	if c.Proof != nil {
		todo = "the agent is attesting again with join rule " + c.Proof.Rule + "; if that keeps failing, " + todo
	}
	return text + " → " + todo
}

// noToken returns the error for a missing token file. A host that has joined before needs a token that replaces its node.
func (c Config) noToken(err error) error {
	if c.Previous == nil || time.Now().Before(c.Previous.NotAfter()) {
		return err
	}
	text := c.Expired(c.Previous.NotAfter(), "")
	if !c.AwaitToken {
		text += "; then start the agent again"
	}
	return fmt.Errorf("%w: %s", ErrNoToken, text)
}

// sleepUnlessToken waits for d, or until an operator provides a join token. It reports false if ctx ended first.
func sleepUnlessToken(ctx context.Context, d time.Duration, tokenFile string) bool {
	for ; d > 0 && CheckToken(tokenFile) != nil; d -= tokenInterval {
		if !retry.Sleep(ctx, min(d, tokenInterval)) {
			return false
		}
	}
	return true
}

// Resume asks once for a new certificate with no credential other than cfg.Previous. A host needs that if it missed a
// cross-signed root rotation. old provides the roots that the host trusts, and the addresses that it knows.
func Resume(ctx context.Context, cfg Config, old *Identity) (*Identity, error) {
	key, err := loadOrMakeKey(cfg.Dir)
	if err != nil {
		return nil, err
	}
	known := ca.JoinToken{Servers: old.Servers, Roots: old.Bundle.Hash(old.TrustDomain)}
	identity, err := attempt(ctx, cfg, known, key, func(context.Context, *meshpb.JoinRequest) error { return nil })
	if err != nil {
		return nil, err
	}
	identity.TokenTime = old.TokenTime // the token that admitted the host stays spent
	cfg.TokenFile = ""                 // a token that has just arrived was not used
	return identity, finish(cfg, identity)
}
