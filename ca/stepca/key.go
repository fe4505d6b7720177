package stepca

import (
	"cmp"
	"context"
	"crypto"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"net/url"
	"strings"
	"sync"

	"github.com/go-jose/go-jose/v4"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/internal/rejection"
)

// maxPages bounds the search in the CA's list of provisioners.
const maxPages = 100

// provisionerKey caches the result of the last decryption, which is slow by design.
type provisionerKey struct {
	mu     sync.Mutex
	input  [sha256.Size]byte
	signer jose.Signer
	err    error
}

type provisioner struct {
	Type         string `json:"type"`
	Name         string `json:"name"`
	EncryptedKey string `json:"encryptedKey"`
	Claims       struct {
		DisableRenewal bool `json:"disableRenewal"`
	} `json:"claims"`
}

func (b *Backend) signer(ctx context.Context) (jose.Signer, error) {
	b.key.mu.Lock()
	signer := b.key.signer
	b.key.mu.Unlock()
	if signer != nil {
		return signer, nil
	}
	return b.loadKey(ctx)
}

var errPassword = errors.New("cannot decrypt it with the password in password_file")

// loadKey reloads the key and password.
func (b *Backend) loadKey(ctx context.Context) (jose.Signer, error) {
	text, err := b.keyText(ctx)
	if err != nil {
		return nil, err
	}
	var password string
	if b.config.PasswordFile != "" {
		if password, err = pemfile.Secret(b.config.PasswordFile); err != nil {
			return nil, fmt.Errorf("%w: step_ca.password_file: %w", ca.ErrIssuer, err)
		}
	}
	b.key.mu.Lock()
	defer b.key.mu.Unlock()
	if input := sha256.Sum256([]byte(text + "\x00" + password)); input != b.key.input {
		b.key.input = input
		b.key.signer, b.key.err = parseKey(text, password)
	}
	if b.key.err != nil {
		err = fmt.Errorf("%w: load the key of step-ca provisioner %q: %w", ca.ErrIssuer, b.config.Provisioner, b.key.err)
		if errors.Is(err, errPassword) {
			held := rejection.Credential{
				Verifier: "step-ca provisioner " + b.config.Provisioner, Noun: "password",
				Setting: "ca.step_ca.password_file", File: b.config.PasswordFile,
			}
			return nil, held.Rejected(err, "cannot decrypt its key")
		}
		return nil, err
	}
	return b.key.signer, nil
}

func (b *Backend) keyText(ctx context.Context) (string, error) {
	if b.config.KeyFile != "" {
		text, err := pemfile.Secret(b.config.KeyFile)
		if err != nil {
			return "", fmt.Errorf("%w: step_ca.key_file: %w", ca.ErrIssuer, err)
		}
		return text, nil
	}
	found, err := b.provisioner(ctx)
	if err == nil && found.EncryptedKey == "" {
		err = fmt.Errorf("%w: step-ca does not store the key of provisioner %q: set key_file", ca.ErrIssuer, found.Name)
	}
	return found.EncryptedKey, err
}

func (b *Backend) provisioner(ctx context.Context) (provisioner, error) {
	cursor := ""
	for range maxPages {
		var page struct {
			Provisioners []provisioner `json:"provisioners"`
			Next         string        `json:"nextCursor"`
		}
		if err := b.client.Call(ctx, "/provisioners?cursor="+url.QueryEscape(cursor), nil, nil, &page); err != nil {
			return provisioner{}, err
		}
		for _, p := range page.Provisioners {
			if p.Name == b.config.Provisioner && strings.EqualFold(p.Type, "JWK") {
				return p, nil
			}
		}
		if cursor = page.Next; cursor == "" {
			break
		}
	}
	return provisioner{}, fmt.Errorf("%w: step-ca has no JWK provisioner named %q: run step ca provisioner list to see the available ones", ca.ErrIssuer, b.config.Provisioner)
}

// parseKey reads a private JWK, which may be encrypted under password.
func parseKey(text, password string) (jose.Signer, error) {
	plain := []byte(text)
	parse := jose.ParseEncryptedCompact
	if text = strings.TrimSpace(text); strings.HasPrefix(text, "{") {
		parse = jose.ParseEncryptedJSON
	}
	encrypted, err := parse(text,
		[]jose.KeyAlgorithm{jose.PBES2_HS256_A128KW, jose.PBES2_HS384_A192KW, jose.PBES2_HS512_A256KW},
		[]jose.ContentEncryption{jose.A128GCM, jose.A192GCM, jose.A256GCM})
	if err == nil {
		if plain, err = encrypted.Decrypt([]byte(password)); err != nil {
			return nil, errPassword
		}
	}
	var key jose.JSONWebKey
	if key.UnmarshalJSON(plain) != nil || key.IsPublic() {
		return nil, errors.New("it is not a private JWK")
	}
	thumbprint, err := key.Thumbprint(crypto.SHA256)
	if err != nil {
		return nil, err
	}
	key.KeyID = cmp.Or(key.KeyID, base64.RawURLEncoding.EncodeToString(thumbprint))
	algorithm := cmp.Or(jose.SignatureAlgorithm(key.Algorithm), jose.ES256)
	return jose.NewSigner(jose.SigningKey{Algorithm: algorithm, Key: key}, new(jose.SignerOptions).WithType("JWT"))
}
