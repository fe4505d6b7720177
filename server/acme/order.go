package acme

import (
	"cmp"
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/mholt/acmez/v3"
	rfc8555 "github.com/mholt/acmez/v3/acme"

	"github.com/meshd/meshd/ca/pemfile"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/state"
)

// orderTimeout limits an order's duration, excluding the DNS propagation wait.
const orderTimeout = 15 * time.Minute

// order obtains a certificate, and records it or the failure.
func (m *Manager) order(ctx context.Context, w certRequest) {
	log := m.cfg.Log.With(slog.String("gateway", w.id.Gateway.String()), slog.String("certificate", w.id.Name))
	var issued state.IssuedCertificate
	var retryAfter time.Duration
	s, err := newSession(w.issuer)
	if err == nil {
		issued, err = m.obtain(ctx, s, w)
		retryAfter = s.retryAfter
	}
	if ctx.Err() != nil {
		return
	}
	if err != nil {
		failed := state.FailedOrders{With: w.settings(), Count: w.failed().Count + 1, Error: describe(err)}
		failed.RetryAt = time.Now().UTC().Add(backOff(failed.Count, w.have.Issued.Leaf.Lifetime(), retryAfter))
		log.WarnContext(ctx, "certificate order failed", slog.String("error", failed.Error), slog.Time("retry_at", failed.RetryAt))
		m.record(ctx, w.id, func(c *state.ACMECertificate) {
			if c.Challenges = nil; c.Requested.Equal(w.have.Requested) { // otherwise an operator has requested an immediate retry
				c.Failed = failed
			}
		})
		return
	}
	if !m.record(ctx, w.id, func(c *state.ACMECertificate) { *c = state.ACMECertificate{Issued: issued} }) {
		return
	}
	log.InfoContext(ctx, "certificate issued", slog.String("serial", issued.Leaf.Serial), slog.Time("not_after", issued.Leaf.NotAfter))
	m.cfg.Notify(client.TimelineEvent{
		Kind: client.TimelineCertificate, Service: w.id.Gateway.String(),
		Summary: fmt.Sprintf("gateway %s: %s issued certificate %s, serial %s", w.id.Gateway.Short(), w.issuer.Name, w.id.Name, issued.Leaf.Serial),
	})
}

func (m *Manager) obtain(ctx context.Context, s *session, w certRequest) (none state.IssuedCertificate, _ error) {
	ctx, cancel := context.WithTimeout(ctx, orderTimeout+w.issuer.dnsWait())
	defer cancel()
	directory, err := s.client.GetDirectory(ctx)
	if err != nil {
		return none, err
	}
	meta := *cmp.Or(directory.Meta, &rfc8555.DirectoryMeta{})
	if _, ok := meta.Profiles[w.spec.Profile]; !ok && w.spec.Profile != "" {
		return none, fmt.Errorf("issuer %s has no profile %q (available: %q)", w.issuer.Name, w.spec.Profile, slices.Sorted(maps.Keys(meta.Profiles)))
	}
	account, err := m.login(ctx, s, w.id.Gateway, meta, w.failed().Count > 0)
	if err != nil {
		return none, err
	}
	key, wrapped, err := newKey(w.spec.KeyType, m.cfg.Key, state.ACMECertificates.Path(w.id))
	if err != nil {
		return none, err
	}
	csr, err := acmez.NewCSR(key, w.spec.Hosts)
	if err != nil {
		return none, err
	}
	order, err := acmez.OrderParametersFromCSR(account, csr)
	if err != nil {
		return none, err
	}
	order.Profile = w.spec.Profile
	// Naming the replaced certificate exempts an order from rate limits, but an issuer that no longer knows it rejects the order, so every
	// other attempt omits it.
	if directory.RenewalInfo != "" && w.fulfilled() && w.failed().Count%2 == 0 {
		order.Replaces, _ = x509.ParseCertificate(w.have.Issued.Chain[0])
	}
	var solver acmez.Solver = &gatewaySolver{manager: m, id: w.id}
	if w.spec.Challenge == tlscert.DNS01 {
		hook := &dnsSolver{issuer: w.issuer, log: m.cfg.Log}
		defer hook.removeRecords(ctx)
		solver = hook
	}
	orders := acmez.Client{Client: s.client, ChallengeSolvers: map[string]acmez.Solver{string(w.spec.Challenge): solver}}
	offered, err := orders.ObtainCertificate(ctx, order)
	if s.isDeactivated(ctx, account, err) {
		// The deactivation was a decision, so only an operator undoes it.
		if !w.justRequested() {
			return none, ownError{fmt.Errorf("issuer %s rejected the ACME account as unauthorized, so it was probably deactivated: "+
				"a manual renewal registers a new one", w.issuer.Name)}
		}
		if err := m.replaceAccount(ctx, s, w.id.Gateway, meta, account.Location); err != nil {
			return none, err
		}
		if order.Account, err = m.login(ctx, s, w.id.Gateway, meta, false); err != nil {
			return none, err
		}
		order.Replaces = nil // only the account that ordered a certificate can name it
		offered, err = orders.ObtainCertificate(ctx, order)
	}
	if err != nil {
		return none, err
	}
	now := time.Now().UTC()
	chain, err := checkIssued(offered, key, w.spec.Hosts, now)
	if err != nil {
		return none, fmt.Errorf("the certificate from issuer %s is unusable: %w", w.issuer.Name, err)
	}
	leaf := tlscert.Describe(chain)
	return state.IssuedCertificate{
		For: contentHash(w.spec), Account: w.issuer.account(), Chain: chain, Wrapped: wrapped, Leaf: leaf, At: now, RenewAt: renewalTime(now, leaf.NotAfter),
	}, nil
}

// clockSkew is how far ahead an issuer's clock may be.
const clockSkew = 5 * time.Minute

// checkIssued returns the first chain, if it is fit to replace a working certificate.
func checkIssued(offered []rfc8555.Certificate, key crypto.Signer, hosts []string, now time.Time) ([][]byte, error) {
	if len(offered) == 0 {
		return nil, errors.New("the chain is empty")
	}
	certs, err := pemfile.ParseCertificates(offered[0].ChainPEM)
	if err != nil {
		return nil, err
	}
	chain, leaf, err := tlscert.ChainFor(certs, key)
	if err != nil {
		return nil, err
	}
	if now.After(leaf.NotAfter) || now.Add(clockSkew).Before(leaf.NotBefore) {
		return nil, fmt.Errorf("it is valid only from %s to %s: check the clocks", leaf.NotBefore.Format(time.RFC3339), leaf.NotAfter.Format(time.RFC3339))
	}
	for _, host := range hosts {
		if !slices.Contains(leaf.DNSNames, host) && leaf.VerifyHostname(host) != nil {
			return nil, fmt.Errorf("it does not cover %s", host)
		}
	}
	return chain, nil
}

// askRenewal lets the issuer reschedule a renewal, as it does before revoking certificates (RFC 9773).
func (m *Manager) askRenewal(ctx context.Context, w certRequest) {
	issued, wait := w.have.Issued, askInterval
	info, err := renewalInfo(ctx, w)
	if err == nil {
		issued.RenewAt = adjustRenewal(issued, info)
		if info.RetryAfter != nil {
			wait = min(max(time.Until(*info.RetryAfter), time.Minute), day)
		}
	} else if !errors.Is(err, rfc8555.ErrUnsupported) && ctx.Err() == nil {
		m.cfg.Log.WarnContext(ctx, "cannot get renewal information from the issuer; keeping the current renewal time", slog.String("issuer", w.issuer.Name), slog.String("error", describe(err)))
	}
	m.record(ctx, w.id, func(c *state.ACMECertificate) {
		if c.Issued.Leaf.Serial == issued.Leaf.Serial {
			c.Issued.RenewAt, c.Issued.AskAt = issued.RenewAt, time.Now().UTC().Add(wait)
		}
	})
}

func renewalInfo(ctx context.Context, w certRequest) (none rfc8555.RenewalInfo, _ error) {
	ctx, cancel := context.WithTimeout(ctx, min(requestTimeout, time.Until(w.have.Issued.RenewAt)))
	defer cancel()
	leaf, err := x509.ParseCertificate(w.have.Issued.Chain[0])
	if err != nil {
		return none, err
	}
	s, err := newSession(w.issuer)
	if err != nil {
		return none, err
	}
	return s.client.GetRenewalInfo(ctx, leaf)
}

// ownError is a local failure. Its message is complete without acmez's wrapping.
type ownError struct{ error }

// urlPath matches URL paths, where some CAs embed a secret. acmez includes URLs in most of its errors.
var urlPath = regexp.MustCompile(`(https?://[^/\s]+)/[^\s\])"]*[^\s\])":]`)

// describe returns an error's cause in a form that is safe to show to anyone who can read the gateway.
func describe(err error) string {
	if own, ok := errors.AsType[ownError](err); ok {
		return tlscert.ErrorText(own.Error())
	}
	if call, ok := errors.AsType[*url.Error](err); ok {
		err = fmt.Errorf("cannot reach the issuer: %w", call.Err)
	} else if errors.Is(err, context.DeadlineExceeded) {
		return "timed out waiting for the issuer to complete the order"
	}
	if problem, ok := errors.AsType[rfc8555.Problem](err); ok {
		return describeProblem(problem)
	}
	if problem, _ := errors.AsType[*rfc8555.Problem](err); problem != nil { // from an order that became invalid
		return describeProblem(*problem)
	}
	return tlscert.ErrorText(urlPath.ReplaceAllString(err.Error(), "$1"))
}

func describeProblem(problem rfc8555.Problem) string {
	parts := []string{"the issuer returned " + strings.TrimPrefix(problem.Type, rfc8555.ProblemTypeNamespace)}
	if authorization, ok := problem.Resource.(rfc8555.Authorization); ok {
		parts = append(parts, authorization.IdentifierValue())
	}
	parts = append(parts, problem.Detail)
	if problem.Type == rfc8555.ProblemTypeUserActionRequired { // where to agree to new terms: RFC 8555, section 7.3.3
		parts = append(parts, problem.Instance)
	}
	for _, sub := range problem.Subproblems {
		parts = append(parts, sub.Identifier.Value, sub.Detail)
	}
	return tlscert.ErrorText(strings.Join(parts, ": "))
}
