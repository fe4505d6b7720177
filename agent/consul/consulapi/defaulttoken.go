package consulapi

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/internal/causes"
	"github.com/meshd/meshd/internal/platform/consul"
	"github.com/meshd/meshd/internal/rejection"
)

const (
	// settledAge is how old a file's modification time must be before it is trusted. Timestamps are as coarse as 2 s, so a second
	// write could otherwise get the same one.
	settledAge = 3 * time.Second
	// tokenAge is how long a change that preserves a file's size and modification time can go unnoticed.
	tokenAge = time.Second
)

// A tokenFile reads a token with one system call while its file is unchanged. The zero value is ready to use, and is safe for
// concurrent use.
type tokenFile struct{ last atomic.Pointer[readToken] }

type readToken struct {
	token string
	file  os.FileInfo
	at    time.Time
}

func (f *tokenFile) read(path string) (string, error) {
	file, statErr := os.Stat(path) // ReadToken reports the error

	last := f.last.Load()
	if statErr == nil && last != nil && time.Since(last.at) < tokenAge &&
		os.SameFile(file, last.file) && file.Size() == last.file.Size() && file.ModTime().Equal(last.file.ModTime()) {
		return last.token, nil
	}

	token, err := consul.ReadToken(path)
	if err == nil && statErr == nil && time.Since(file.ModTime()) > settledAge {
		f.last.Store(&readToken{token: token, file: file, at: time.Now()})
	}

	return token, err
}

// defaultToken monitors both parts of the token in default_token_file. Clients such as Nomad see only a 403 when it
// is rejected, and don't say which file it came from.
type defaultToken struct {
	server       *Server
	mesh, consul *rejection.Monitor
}

func newDefaultToken(s *Server) *defaultToken {
	d := &defaultToken{server: s}
	d.mesh = rejection.NewMonitor(d.probeMesh)
	d.consul = rejection.NewMonitor(d.probeConsul)

	return d
}

func (d *defaultToken) probeMesh(ctx context.Context) error {
	file := d.server.cfg.DefaultTokenFile

	token, err := consul.ReadToken(file)
	if err != nil {
		return err
	}

	who := d.server.enter(token)
	if who == nil {
		return errTooManyTokens
	}
	defer d.server.leave(who)

	err = who.confirmOrCached(ctx)
	if !errors.Is(err, errToken) {
		return err
	}

	var restart string
	if d.server.nomadAccess != nil {
		restart = ", and restart Nomad, which reads that file when it starts"
	}

	return &rejection.Error{
		Err:     err,
		Summary: "the servers rejected the API token in consul_api.default_token_file",
		Reason:  "it is expired, revoked or unknown, so Nomad and other Consul clients get 403",
		Remedy: fmt.Sprintf("save the output of meshctl token create --policy POLICY in %s, "+
			"with the old token's access policy, such as nomad-clients", file) + restart,
	}
}

func (d *defaultToken) probeConsul(ctx context.Context) error {
	file := d.server.cfg.DefaultTokenFile

	both, err := consul.ReadToken(file)
	if err != nil {
		return err
	}

	_, token := splitToken(both)
	if !consulSecret.MatchString(token) { // anything else could be a meshd token, which Consul must never see
		return nil
	}

	known, err := d.server.kv.consul.KnowsToken(ctx, token)
	if known || err != nil {
		return err
	}

	return &rejection.Error{
		Err:     errToken,
		Summary: "Consul rejected the Consul token in consul_api.default_token_file",
		Reason:  "403 Forbidden",
		Remedy:  "save a valid Consul token after the colon in " + file,
	}
}

// CredentialProblems reports a rejected default token.
func CredentialProblems(s *Server) []catalog.Problem {
	var all []catalog.Problem

	add := func(kind catalog.ProblemKind, rejected *rejection.Error) {
		if rejected != nil {
			all = append(all, catalog.Problem{
				Code: causes.CredentialRejected, Kind: kind, Severity: catalog.SeverityError, Text: rejected.Problem(),
			})
		}
	}
	add("default-token", s.defaultToken.mesh.Rejected())
	add("default-consul-token", s.defaultToken.consul.Rejected())

	return all
}
