package jwks

import (
	"context"
	"crypto/x509"
	"errors"
	"strings"
	"unicode"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/httpfetch"
)

const maxError = 300

func fetch(ctx context.Context, p intentions.JWTProvider) ([]jwt.Key, error) {
	document, err := httpfetch.JWKS(ctx, p.JWKSURL, p.CAPEM)
	if err != nil {
		return nil, err
	}
	return jwt.ParseKeys(document)
}

// describe returns a failure as one short line for the provider's status.
func describe(err error) string {
	text := strings.Join(strings.FieldsFunc(err.Error(), unicode.IsControl), " ")
	text = abbrev.Text(strings.ToValidUTF8(text, ""), maxError)
	if _, unknown := errors.AsType[x509.UnknownAuthorityError](err); unknown {
		text += ": add its root certificate to ca_pem"
	}
	return text
}
