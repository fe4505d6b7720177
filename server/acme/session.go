package acme

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
	"time"

	rfc8555 "github.com/mholt/acmez/v3/acme"

	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/internal/httpfetch"
	"github.com/meshd/meshd/server/state"
)

const (
	requestTimeout = 30 * time.Second
	maxResponse    = 1 << 20
	pollInterval   = 500 * time.Millisecond
	// maxPollPause caps the issuer's requested poll interval. Some issuers ask for a day, which is far longer than the order's timeout.
	maxPollPause = time.Minute
)

// A session is one job's exchange with an issuer. It is not safe for concurrent use.
type session struct {
	issuer    Issuer
	client    *rfc8555.Client
	transport http.RoundTripper
	// retryAfter is the delay that the issuer requested.
	retryAfter time.Duration
}

func newSession(issuer Issuer) (*session, error) {
	roots, err := pemfile.Pool(issuer.CAFile)
	if err != nil {
		return nil, err
	}
	s := &session{issuer: issuer, transport: httpfetch.Transport{TLS: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}}}
	s.client = &rfc8555.Client{
		Directory: issuer.Directory, UserAgent: "meshd", PollInterval: pollInterval, PollTimeout: orderTimeout + maxDNSWait,
		HTTPClient: &http.Client{Transport: s, Timeout: requestTimeout},
	}
	return s, nil
}

// RoundTrip adds what acmez leaves to its caller: it requires HTTPS, limits response sizes and poll intervals, and records the Retry-After of
// rejections.
func (s *session) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.URL.Scheme != "https" {
		return nil, errors.New("the issuer returned a URL that does not use https")
	}
	resp, err := s.transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	resp.Body = http.MaxBytesReader(nil, resp.Body, maxResponse)
	switch wait, told := parseRetryAfter(resp.Header.Get("Retry-After")); {
	case resp.StatusCode >= http.StatusBadRequest && told:
		s.retryAfter = wait
	case req.Method != http.MethodPost: // ARI's Retry-After is not a poll interval
	case wait < time.Second: // acmez would poll without pausing, or fail on an unparsable value
		resp.Header.Del("Retry-After")
	default:
		resp.Header.Set("Retry-After", strconv.Itoa(int(min(wait, maxPollPause).Seconds())))
	}
	return resp, nil
}

func parseRetryAfter(text string) (wait time.Duration, ok bool) {
	if seconds, err := strconv.ParseInt(text, 10, 32); err == nil {
		return time.Duration(seconds) * time.Second, true
	}
	if at, err := http.ParseTime(text); err == nil {
		return time.Until(at), true
	}
	return 0, false
}

// login returns a gateway's account, registering it on first use. Some CAs reject account lookups, so a known account is looked up only if
// doubt is set, and is registered again only if the CA reports that it doesn't exist.
func (m *Manager) login(ctx context.Context, s *session, gateway catalog.Name, meta rfc8555.DirectoryMeta, doubt bool) (rfc8555.Account, error) {
	// An external account binding is often valid for only one registration.
	turn := m.logins[s.issuer.Name]
	turn.Lock()
	defer turn.Unlock()
	name, owner := m.accountOf(s.issuer, gateway)
	stored, key, err := m.loadAccount(ctx, name, owner)
	if err != nil {
		return rfc8555.Account{}, err
	}
	account := s.newAccount(key)
	if stored.URL == "" || doubt {
		found, err := s.client.GetAccount(ctx, rfc8555.Account{PrivateKey: key})
		if problem, _ := errors.AsType[rfc8555.Problem](err); err == nil || problem.Type == rfc8555.ProblemTypeAccountDoesNotExist {
			stored.URL = found.Location
		}
	}
	account.Location = stored.URL
	if stored.URL == "" {
		if account, err = s.register(ctx, account, meta); err != nil {
			return account, err
		}
		stored.URL, stored.Email = account.Location, s.issuer.Email
	} else if stored.Email != s.issuer.Email {
		if _, err := s.client.UpdateAccount(ctx, account); err == nil {
			stored.Email = s.issuer.Email
		} else { // not worth letting a certificate expire
			m.cfg.Log.WarnContext(ctx, "failed to update the ACME account's email address", slog.String("issuer", s.issuer.Name), slog.String("error", describe(err)))
		}
	}
	account.Status = rfc8555.StatusValid // if it isn't, the order will fail
	_, err = m.cfg.State.Update(ctx, func(tx *state.Tx) error { return state.ACMEAccounts.Put(tx, name, stored) })
	return account, err
}

// accountOf gives each gateway its own account, because a CA doesn't revalidate a name that the account has already validated. An
// external account is always shared, even after its binding is removed from the configuration.
func (m *Manager) accountOf(i Issuer, gateway catalog.Name) (name string, owner catalog.Name) {
	if shared, _ := state.ACMEAccounts.Get(m.cfg.State.Snapshot(), i.account()); i.EABKeyID != "" || shared.Value.URL != "" {
		return i.account(), catalog.Name{}
	}
	if i.ShareAccount { // under its own name, so that turning the setting off separates the gateways again
		return i.account() + ".shared", catalog.Name{}
	}
	return i.account() + "." + tlscert.Hash(gateway), gateway
}

func (s *session) newAccount(key crypto.Signer) rfc8555.Account {
	account := rfc8555.Account{PrivateKey: key}
	if s.issuer.Email != "" {
		account.Contact = []string{"mailto:" + s.issuer.Email}
	}
	return account
}

func (s *session) register(ctx context.Context, account rfc8555.Account, meta rfc8555.DirectoryMeta) (rfc8555.Account, error) {
	i := s.issuer
	account.TermsOfServiceAgreed = i.AgreeToTerms
	switch {
	case meta.TermsOfService != "" && !i.AgreeToTerms:
		return account, ownError{fmt.Errorf("issuer %s requires you to accept its terms of service: read %s, then set agree_to_terms = true in server.hcl", i.Name, meta.TermsOfService)}
	case meta.ExternalAccountRequired && i.EABKeyID == "":
		return account, fmt.Errorf("issuer %s requires external account binding: set eab_key_id and eab_key_file in server.hcl", i.Name)
	case i.EABKeyID != "":
		key, err := i.eabKey()
		if err == nil {
			err = account.SetExternalAccountBinding(ctx, s.client, rfc8555.EAB{KeyID: i.EABKeyID, MACKey: key})
		}
		if err != nil {
			return account, err
		}
	}
	account, err := s.client.NewAccount(ctx, account)
	if i.EABKeyID != "" && isUnauthorized(err) {
		return account, ownError{fmt.Errorf("issuer %s rejected the external account key as unauthorized: "+
			"check eab_key_id, and save a valid key in eab_key_file on every server", i.Name)}
	}
	return account, err
}

// isUnauthorized reports whether the issuer rejected the sender of a request, as opposed to a challenge.
func isUnauthorized(err error) bool {
	problem, _ := errors.AsType[rfc8555.Problem](err)

	return problem.Type == rfc8555.ProblemTypeUnauthorized && problem.Resource == nil
}

// isDeactivated reports whether an order failed because its account was deactivated, in which case the issuer also refuses
// to look it up (RFC 8555, section 7.3.6).
func (s *session) isDeactivated(ctx context.Context, account rfc8555.Account, orderErr error) bool {
	if !isUnauthorized(orderErr) {
		return false
	}

	_, err := s.client.GetAccount(ctx, rfc8555.Account{PrivateKey: account.PrivateKey})

	return isUnauthorized(err)
}

// replaceAccount registers a new account instead of a deactivated one, unless another order has already done so. The old key
// stays until the new one is registered, because an issuer that refuses every lookup can make a valid account look deactivated.
func (m *Manager) replaceAccount(ctx context.Context, s *session, gateway catalog.Name, meta rfc8555.DirectoryMeta, oldURL string) error {
	turn := m.logins[s.issuer.Name]
	turn.Lock()
	defer turn.Unlock()

	name, owner := m.accountOf(s.issuer, gateway)

	stored, _, err := m.loadAccount(ctx, name, owner)
	if err != nil || stored.URL != oldURL {
		return err
	}

	key, wrapped, err := newKey(tlscert.P256, m.cfg.Key, state.ACMEAccounts.Path(name))
	if err != nil {
		return err
	}

	account, err := s.register(ctx, s.newAccount(key), meta)
	if err != nil {
		return err
	}

	stored.Wrapped, stored.URL, stored.Email = wrapped, account.Location, s.issuer.Email
	if !m.write(ctx, func(tx *state.Tx) error { return state.ACMEAccounts.Put(tx, name, stored) }) {
		return ctx.Err()
	}

	m.cfg.Log.InfoContext(ctx, "replaced a deactivated ACME account", slog.String("issuer", s.issuer.Name), slog.String("gateway", gateway.String()))

	return nil
}

// loadAccount stores a new key before the issuer sees it, so that a crash can't lose an account.
func (m *Manager) loadAccount(ctx context.Context, name string, owner catalog.Name) (state.ACMEAccount, crypto.Signer, error) {
	purpose := state.ACMEAccounts.Path(name)
	account := state.ACMEAccount{Gateway: owner}
	_, err := m.cfg.State.Update(ctx, func(tx *state.Tx) (err error) {
		if rec, ok := state.ACMEAccounts.Get(tx, name); ok {
			account = rec.Value
			return rec.Err
		}
		if _, account.Wrapped, err = newKey(tlscert.P256, m.cfg.Key, purpose); err != nil {
			return err
		}
		return state.ACMEAccounts.Put(tx, name, account)
	})
	if err != nil {
		return account, nil, fmt.Errorf("store the account key: %w", err)
	}
	der, err := m.cfg.Key.Unwrap(purpose, account.Wrapped)
	if err != nil {
		return account, nil, err
	}
	key, err := x509.ParsePKCS8PrivateKey(der.Reveal())
	if signer, ok := key.(crypto.Signer); ok {
		return account, signer, nil
	}
	return account, nil, fmt.Errorf("read the account key: %w", err)
}
