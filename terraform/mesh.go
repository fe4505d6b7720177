package terraform

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/server/client"
)

const (
	// defaultRetryTimeout is how long a call is retried while no server responds. It is longer than a leader election during a rolling restart.
	defaultRetryTimeout = 30 * time.Second
	// firstRetryTimeout applies instead until a server has responded, because the address may be wrong.
	firstRetryTimeout = 5 * time.Second
	// dependencyTimeout is how long a write waits for a dependency while no other write in the same run succeeds.
	dependencyTimeout = 5 * time.Second
	// conflictTimeout is the equivalent for a conflict with an existing resource, which usually isn't going to be deleted.
	conflictTimeout = 2 * time.Second
	// parallelism is Terraform's default number of concurrent writes.
	parallelism  = 10
	stuckTimeout = 500 * time.Millisecond
	retryEvery   = 250 * time.Millisecond
)

// settings is the provider's configuration, with unset values filled in from the environment.
type settings struct {
	address, token, tokenFile, roots string
	rootsFile                        string        // where roots came from, if from a file
	timeout                          time.Duration // 0: the defaults
	// pending is true if some values will not be known until apply.
	pending bool
}

// mesh is the provider's connection to the servers. It connects on first use, because the servers
// may not exist at plan time. Its methods are safe for concurrent use.
type mesh struct {
	settings settings
	command  command
	ledger   ledger
	tokens   tokenLedger
	plan     planLedger
	drift    differenceWatch
	previews planPreview
	who      atomic.Pointer[client.Whoami] // nil until a check needs it

	mu      sync.Mutex
	api     *client.Client
	token   string // the token that api uses
	reached bool
	silent  time.Time // when the servers stopped responding; zero if the last call got a response
	written time.Time // when a write last succeeded, or a block was last planned
	waiting int       // writes that wait for others
}

// advance notes that the run has made progress.
func (m *mesh) advance() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.written = time.Now()
}

// await adds n to the number of writes that are waiting for others.
func (m *mesh) await(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.waiting += n
}

// shouldGiveUp reports whether a write that has waited since begun should give up, because no other write has succeeded within timeout. If all of
// Terraform's parallel slots are waiting, their dependencies can't even start.
func (m *mesh) shouldGiveUp(begun time.Time, timeout time.Duration) bool {
	quiet := m.quietFor(begun)
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.waiting >= parallelism {
		timeout = min(timeout, stuckTimeout)
	}
	return quiet > timeout
}

// quietFor returns how long the run has made no progress, counting from since at the earliest.
func (m *mesh) quietFor(since time.Time) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.written.After(since) {
		since = m.written
	}
	return time.Since(since)
}

// client returns the API client. refused, if not nil, is a client whose token was rejected. In that case, the token file is read again,
// because a long run can outlive a token, and the result is a new client, or the same one if the token hasn't changed.
func (m *mesh) client(refused *client.Client) (*client.Client, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.api != nil && m.api != refused {
		return m.api, nil
	}
	s := m.settings
	token := s.token
	if token == "" && s.tokenFile != "" {
		data, err := credential.ReadFile(s.tokenFile)
		if err != nil {
			return nil, fmt.Errorf("read the token: %w", err)
		}
		token = credential.Clean(data)
	}
	if m.api != nil && token == m.token {
		return m.api, nil
	}
	api, err := s.newClient(token)
	if err != nil {
		return nil, err
	}
	m.api, m.token = api, token
	return api, nil
}

// newClient returns an API client that authenticates with a token.
func (s settings) newClient(token string) (*client.Client, error) {
	if s.address == "" {
		return nil, errors.New("no server address is configured: set address in the provider configuration, or set MESH_ADDR")
	}
	var roots ca.Bundle
	var err error
	if s.roots != "" {
		if roots, err = ca.ParseRootsPEM([]byte(s.roots)); err != nil {
			return nil, fmt.Errorf("CA roots: %w", err)
		}
	} else if !strings.HasPrefix(s.address, "unix://") {
		if s.rootsFile != "" {
			return nil, fmt.Errorf("the CA file %s is empty: it must contain the mesh's root certificates", s.rootsFile)
		}

		return nil, errors.New("no CA roots to verify the servers with: set ca_pem or ca_file in the provider configuration, or set MESH_CACERT; to print the roots, run meshctl ca roots")
	}
	return client.New(client.Config{
		Address: s.address, Token: ca.NewSecret([]byte(token)), Roots: roots,
		UserAgent: "terraform-provider-mesh", Claims: client.ClaimsFromEnv(credential.Getenv),
	})
}

// ownerOf returns the accessor of the API token that has a secret, or "" if there is none or the servers can't be asked.
func (m *mesh) ownerOf(ctx context.Context, secret string) string {
	who, err := peek(ctx, m, func(*client.Client) (client.Whoami, error) {
		api, err := m.settings.newClient(secret)
		if err != nil {
			return client.Whoami{}, err
		}

		return api.Whoami(ctx)
	})
	if err != nil || who.Token == nil {
		return ""
	}

	return who.Token.Accessor
}

// answered records whether a server responded, and reports whether to retry. All calls share one deadline, so that a thousand resources don't
// each wait in turn.
func (m *mesh) answered(yes bool) (again bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if yes {
		m.reached, m.silent = true, time.Time{}
		return false
	}
	if m.silent.IsZero() {
		m.silent = time.Now()
	}
	timeout := m.settings.timeout
	switch {
	case timeout > 0:
	case m.reached:
		timeout = defaultRetryTimeout
	default:
		timeout = firstRetryTimeout
	}
	return time.Since(m.silent) < timeout
}

// ask retries an idempotent API call until a server responds.
func ask[T any](ctx context.Context, m *mesh, call func(*client.Client) (T, error)) (T, error) {
	api, err := m.client(nil)
	if err != nil {
		var none T
		return none, err
	}
	for {
		out, err := call(api)
		switch client.CodeOf(err) {
		case client.CodeUnauthorized:
			// The token file may contain a new token by now.
			other, problem := m.client(api)
			if problem != nil || other == api {
				return out, err
			}
			api = other
			continue
		case client.CodeUnreachable, client.CodeUnavailable, client.CodeUnknown:
			if !m.answered(false) {
				return out, err
			}
		default:
			m.answered(true)
			return out, err
		}
		if err := pause(ctx); err != nil {
			return out, err
		}
	}
}

func pause(ctx context.Context) error {
	timer := time.NewTimer(retryEvery)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return fmt.Errorf("stopped retrying: %w", ctx.Err())
	case <-timer.C:
		return nil
	}
}
