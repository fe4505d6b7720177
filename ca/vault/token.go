package vault

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/external"
	"github.com/meshd/meshd/ca/pemfile"
)

// Vault's policy "default" allows both.
const (
	lookupPath = "auth/token/lookup-self"
	renewPath  = "auth/token/renew-self"
)

// Check implements external.Backend. It renews a token that has used up a third of its life.
func (b *Backend) Check(ctx context.Context) error {
	var token struct {
		Data struct {
			Left      int64 `json:"ttl"`
			Life      int64 `json:"creation_ttl"`
			Renewable bool  `json:"renewable"`
		} `json:"data"`
	}
	err := b.call(ctx, lookupPath, nil, &token)
	if err == nil && token.Data.Renewable && 3*token.Data.Left <= 2*token.Data.Life {
		err = b.call(ctx, renewPath, map[string]string{"increment": fmt.Sprintf("%ds", token.Data.Life)}, new(struct{}))
	}
	if external.Status(err) == http.StatusForbidden {
		return fmt.Errorf("%w: %w; the token has expired, was revoked, or lacks the policy \"default\"", ca.ErrIssuer, err)
	}
	return err
}

// call calls Vault with a token, and logs in again if that has ended.
func (b *Backend) call(ctx context.Context, path string, in, out any) error {
	if b.config.TokenFile != "" {
		token, err := pemfile.Secret(b.config.TokenFile)
		if err != nil {
			return fmt.Errorf("%w: vault.token_file: %w", ca.ErrIssuer, err)
		}
		return b.callAs(ctx, token, path, in, out)
	}
	token := b.session.Load()
	if token != nil {
		// Vault answers alike to a dead token and to a missing permission, which no login would mend.
		err := b.callAs(ctx, *token, path, in, out)
		if external.Status(err) != http.StatusForbidden || b.callAs(ctx, *token, lookupPath, nil, new(struct{})) == nil {
			return err
		}
	}
	_, err, _ := b.logins.Do("", func() (any, error) {
		if b.session.Load() != token { // another call has logged in meanwhile
			return nil, nil
		}
		return nil, b.login(context.WithoutCancel(ctx))
	})
	if err != nil {
		return err
	}
	return b.callAs(ctx, *b.session.Load(), path, in, out)
}

func (b *Backend) login(ctx context.Context) error {
	role := b.config.AppRole
	secret, err := pemfile.Secret(role.SecretIDFile)
	if err != nil {
		return fmt.Errorf("%w: vault.approle.secret_id_file: %w", ca.ErrIssuer, err)
	}
	var answer struct {
		Auth struct {
			Token string `json:"client_token"`
		} `json:"auth"`
	}
	err = b.callAs(ctx, "", "auth/"+role.Mount+"/login", map[string]string{"role_id": role.RoleID, "secret_id": secret}, &answer)
	switch {
	case err == nil:
		b.session.Store(&answer.Auth.Token)
	case external.Status(err) != 0 && !errors.Is(err, ca.ErrUnavailable):
		// Not wrapped: the status says nothing about the call that needed the login.
		return fmt.Errorf("%w: %s; check role_id and secret_id_file", ca.ErrIssuer, err.Error())
	}
	return err
}

func (b *Backend) callAs(ctx context.Context, token, path string, in, out any) error {
	header := http.Header{"X-Vault-Request": {"true"}}
	if token != "" {
		header.Set("X-Vault-Token", token)
	}
	if b.config.Namespace != "" {
		header.Set("X-Vault-Namespace", b.config.Namespace)
	}
	return b.client.Call(ctx, path, header, in, out)
}
