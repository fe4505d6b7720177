// Package join obtains a host's first certificate, using a join token or node attestation.
//
// A join token contains the server addresses, a hash that pins the root certificates, and a secret. A
// new agent uses it to authenticate the server, and exchanges the secret for a node certificate. The
// private key is saved before the first request. If the response is lost in a crash, the agent retries
// with the same key, which the servers accept until the token expires.
package join

import (
	"cmp"
	"context"
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/ca/spiffe"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/discover"
	"github.com/meshd/meshd/internal/retry"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	identityFile = "identity.json"
	keyFile      = "join.key"
	keyType      = "PRIVATE KEY"
	// attemptTimeout bounds one call to one server.
	attemptTimeout = 10 * time.Second
	minBackoff     = 500 * time.Millisecond
	maxBackoff     = 15 * time.Second
	// tokenInterval is how often the agent looks for a token file.
	tokenInterval = time.Second
	// minSkew is the smallest difference between clocks that is reported.
	minSkew = time.Minute
	// maxToken bounds the token file.
	maxToken = 16 << 10
)

// Reasons why a host can't join. Each error from Join wraps exactly one of these or
// comes from the context.
var (
	ErrNoToken      = errors.New("no identity and no join token")
	ErrBadToken     = errors.New("invalid join token")
	ErrTokenUsed    = errors.New("the join token has already been used")
	ErrTokenExpired = errors.New("the join token has expired")
	ErrOtherNode    = errors.New("the join token is for a different node")
	ErrNameInUse    = errors.New("the node name is in use by another machine")
	ErrNotStale     = errors.New("waiting to take over the node name")
	ErrDeleted      = errors.New("this host was removed from the mesh")
	ErrClock        = errors.New("clock skew detected")
	ErrImpostor     = errors.New("the server's identity does not match the join token")
	ErrOtherMesh    = errors.New("the server's identity does not match join.roots")
	ErrNoProof      = errors.New("attestation credentials are not available yet")
	ErrIssuer       = errors.New("the server cannot verify the attestation right now")
	ErrUnreachable  = errors.New("cannot reach any server")
	ErrRefused      = errors.New("the server rejected the join request")
	ErrState        = errors.New("cannot save the node identity")
)

// NeedsToken reports whether Join failed permanently, because the servers will never accept the host's token.
func NeedsToken(err error) bool {
	return isAny(err, ErrBadToken, ErrTokenUsed, ErrTokenExpired, ErrOtherNode, ErrNameInUse, ErrDeleted, ErrRefused)
}

// isTransient reports whether a retry may succeed after err.
func isTransient(err error) bool {
	return isAny(err, ErrUnreachable, ErrNoProof, ErrIssuer, ErrNotStale)
}

func isAny(err error, kinds ...error) bool {
	return slices.ContainsFunc(kinds, func(kind error) bool { return errors.Is(err, kind) })
}

// Identity holds the credentials that a host receives when it joins. Its leaf is the initial
// certificate; package leaf stores the renewed ones.
type Identity struct {
	TrustDomain string    `json:"trust_domain"`
	Node        string    `json:"node"`
	Servers     []string  `json:"servers"` // host:port, as advertised by the servers
	Bundle      ca.Bundle `json:"bundle"`
	// TokenTime is the modification time, in Unix nanoseconds, of the token file that admitted the host, if that file couldn't be deleted.
	TokenTime int64    `json:"token_time,omitempty"`
	Leaf      *ca.Leaf `json:"-"`
}

// identityJSON is the content of identityFile.
type identityJSON struct {
	Identity
	Leaf []byte `json:"leaf"` // PEM, with its key
}

// A credentialFunc adds the host's credential to a request: a token's secret or attestation evidence.
type credentialFunc func(context.Context, *meshpb.JoinRequest) error

// Load reads the identity that Save wrote. It wraps fs.ErrNotExist if this
// host never joined, statedir.ErrCorrupt if the file is damaged.
func Load(dir statedir.Dir) (*Identity, error) {
	data, err := dir.Read(identityFile)
	if err != nil {
		return nil, fmt.Errorf("load the node's identity: %w", err)
	}
	var kept identityJSON
	if err := json.Unmarshal(data, &kept); err != nil {
		return nil, fmt.Errorf("load the node's identity: %w", err)
	}
	if kept.Identity.Leaf, err = ca.ParseLeafPEM(ca.NewSecret(kept.Leaf)); err != nil {
		return nil, fmt.Errorf("load the node's identity: %w", err)
	}
	return &kept.Identity, nil
}

// Save writes the identity to dir.
func (i *Identity) Save(dir statedir.Dir) error {
	leafPEM, err := i.Leaf.PEM()
	if err != nil {
		return fmt.Errorf("%w: %w", ErrState, err)
	}
	data, err := json.Marshal(identityJSON{Identity: *i, Leaf: leafPEM.Reveal()})
	if err == nil {
		err = dir.Write(identityFile, data)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrState, err)
	}
	return nil
}

// Config configures how a host joins the mesh.
type Config struct {
	Log *slog.Logger
	// Dir is where the key and the identity are kept.
	Dir statedir.Dir
	// TokenFile holds the join token. It is deleted once the host has joined.
	TokenFile string
	// AwaitToken makes Join wait for a token file that doesn't exist yet. Machines
	// often start before their provisioning has written it.
	AwaitToken bool
	// Proof, if not nil, is the attestation that the host presents if there is no token file.
	Proof *Proof
	// Node is the node name that this host requests. It must be the token's, or start with the prefix of a reusable token.
	Node string
	// Servers are tried before those that the token names. Each is host:port, an SRV name or exec=COMMAND.
	Servers []string
	// Dialer connects to the servers. Nil means TCP.
	Dialer system.Dialer
	// Discovery is set by WithDiscovery.
	Discovery    *discover.Finder
	Version      string
	FeatureLevel int
	// Previous, if not nil, is the host's last node certificate, which may have expired. Its key proves that the node is this host's own.
	Previous *ca.Leaf
	// Rejoin makes a host attest as a new node if its previous node was deleted.
	Rejoin bool
	// Failed, if not nil, is called after each failed attempt.
	Failed func(error)
}

// DialServer opens a connection to a server, without TLS. It ignores HTTPS_PROXY, which is meant for web traffic.
func (c Config) DialServer(ctx context.Context, address string) (net.Conn, error) {
	dialer := c.Dialer
	if dialer == nil {
		dialer = new(net.Dialer)
	}

	return dialer.DialContext(ctx, "tcp", address)
}

// impostor returns the error for a server whose roots differ from those that the host expects.
func (c Config) impostor() error {
	if c.Proof != nil {
		return ErrOtherMesh
	}
	return ErrImpostor
}

// Join exchanges the token for an identity, and saves it. While no server is reachable, or a server
// asks it to try later (as before a takeover), it retries until ctx is done, because hosts often start before their servers.
// Any other failure is final, because the same token would fail again.
func Join(ctx context.Context, cfg Config) (*Identity, error) {
	cfg = cfg.WithDiscovery()
	if cfg.Proof != nil && errors.Is(CheckToken(cfg.TokenFile), ErrNoToken) {
		if identity, err := joinByProof(ctx, cfg); !errors.Is(err, errHasToken) {
			return identity, err
		}
	}
	cfg.Proof = nil
	token, err := awaitToken(ctx, cfg)
	if err != nil {
		return nil, err
	}
	return try(ctx, cfg, token, func(_ context.Context, req *meshpb.JoinRequest) error {
		req.Secret = token.Secret.Reveal()
		return nil
	})
}

// try contacts the token's servers until one admits or rejects the host. addCredential adds the credential to each request.
func try(ctx context.Context, cfg Config, token ca.JoinToken, addCredential credentialFunc) (*Identity, error) {
	key, err := loadOrMakeKey(cfg.Dir)
	if err != nil {
		return nil, err
	}
	backoff, last := retry.Backoff{Min: minBackoff, Max: maxBackoff, Jitter: retry.Spread}, ""
	for {
		identity, err := attempt(ctx, cfg, token, key, addCredential)
		if err == nil {
			return identity, finish(cfg, identity)
		}
		if cfg.Failed != nil {
			cfg.Failed(err)
		}
		if ctx.Err() != nil || !isTransient(err) {
			return nil, fmt.Errorf("join as node %s: %w", cfg.Node, err)
		}
		if err.Error() != last {
			last = err.Error()
			cfg.Log.WarnContext(ctx, "cannot join the mesh yet; retrying", slog.Any("error", err))
		}
		backoff.Wait(ctx)
	}
}

// awaitToken reads the token once its file exists.
func awaitToken(ctx context.Context, cfg Config) (ca.JoinToken, error) {
	for logged := false; ; logged = true {
		token, err := readToken(cfg.TokenFile)
		if errors.Is(err, ErrNoToken) {
			err = cfg.noToken(err)
		}
		if !cfg.AwaitToken || !errors.Is(err, ErrNoToken) {
			return token, err
		}
		if !logged {
			cfg.Log.WarnContext(ctx, "waiting for a join token", slog.Any("error", err))
		}
		if !retry.Sleep(ctx, tokenInterval) {
			return token, err
		}
	}
}

// CheckToken returns nil if there is a join token, or else the error that Join would
// return.
func CheckToken(file string) error {
	_, err := readToken(file)
	return err
}

func readToken(file string) (ca.JoinToken, error) {
	info, err := os.Stat(file)
	if errors.Is(err, fs.ErrNotExist) || err == nil && info.Size() == 0 { // an empty file is still being written
		return ca.JoinToken{}, fmt.Errorf("%w: run `meshctl token join --node NAME --services LIST` on a machine where you are logged in, and save the output to %q",
			ErrNoToken, file)
	}
	if err == nil && info.Size() > maxToken {
		err = fmt.Errorf("file is too large (%d bytes, limit %d)", info.Size(), maxToken)
	}
	var data []byte
	if err == nil {
		data, err = credential.ReadFile(file)
	}
	if err != nil {
		return ca.JoinToken{}, fmt.Errorf("%w: file %s: %w", ErrBadToken, file, err)
	}
	token, err := ca.ParseJoinToken(string(data))
	if err != nil {
		return ca.JoinToken{}, fmt.Errorf("%w: file %s: %w", ErrBadToken, file, err)
	}
	return token, nil
}

// loadOrMakeKey returns the key from an earlier attempt, or generates and saves a new one.
func loadOrMakeKey(dir statedir.Dir) (*ecdsa.PrivateKey, error) {
	data, err := dir.Read(keyFile)
	if err != nil && !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, statedir.ErrCorrupt) {
		return nil, fmt.Errorf("%w: %w", ErrState, err)
	}
	if block, _ := pem.Decode(data); block != nil && block.Type == keyType {
		if key, err := ca.ParseKey(block.Bytes); err == nil {
			return key, nil
		}
	}
	key, err := ca.GenerateKey()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrState, err)
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrState, err)
	}
	if err := dir.Write(keyFile, pem.EncodeToMemory(&pem.Block{Type: keyType, Bytes: der})); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrState, err)
	}
	return key, nil
}

// finish saves the identity, and then deletes the key file and the token.
func finish(cfg Config, identity *Identity) error {
	if err := identity.Save(cfg.Dir); err != nil {
		return err
	}
	if err := cfg.Dir.Remove(keyFile); err != nil {
		return fmt.Errorf("%w: %w", ErrState, err)
	}
	if err := os.Remove(cfg.TokenFile); err != nil && !errors.Is(err, fs.ErrNotExist) && cfg.Proof == nil {
		cfg.Log.Warn("cannot delete the join token file, which the agent no longer needs", slog.String("file", cfg.TokenFile), slog.Any("error", err))
		if info, err := os.Stat(cfg.TokenFile); err == nil {
			identity.TokenTime = info.ModTime().UnixNano()
			if err := identity.Save(cfg.Dir); err != nil {
				return err
			}
		}
	}
	cfg.Log.Info("joined", slog.String("node", identity.Node), slog.String("trust_domain", identity.TrustDomain),
		slog.Time("not_after", identity.Leaf.NotAfter()))
	return nil
}

// attempt tries every server once. It stops early if a server rejects the host for a reason that applies to all servers.
func attempt(ctx context.Context, cfg Config, token ca.JoinToken, key *ecdsa.PrivateKey, addCredential credentialFunc) (*Identity, error) {
	servers, lookupErr := candidates(ctx, cfg, token)
	var first error
	for _, server := range servers {
		identity, err := ask(ctx, cfg, token, key, addCredential, server)
		if err == nil {
			return identity, nil
		}
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if errors.Is(err, ErrNoProof) {
			return nil, err
		}
		err = fmt.Errorf("server %s: %w", server, err)
		if !isTransient(err) && !errors.Is(err, cfg.impostor()) {
			return nil, err
		}
		// Report an impostor in preference to an unreachable server.
		if first == nil || errors.Is(err, cfg.impostor()) && !errors.Is(first, cfg.impostor()) {
			first = err
		}
	}
	if first != nil && lookupErr != nil {
		return nil, fmt.Errorf("%w; %w", first, lookupErr)
	}
	return nil, cmp.Or(first, lookupErr)
}

// ask makes one call to one server.
func ask(ctx context.Context, cfg Config, token ca.JoinToken, key *ecdsa.PrivateKey, addCredential credentialFunc, server string) (*Identity, error) {
	csr, err := ca.NewCSR(key)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrState, err)
	}
	request := &meshpb.JoinRequest{Csr: csr, Node: cfg.Node, Version: cfg.Version, FeatureLevel: int32(cfg.FeatureLevel)} //nolint:gosec // a small constant
	if err := addCredential(ctx, request); err != nil {
		return nil, err
	}
	if err := cfg.addPrevious(request); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	config := ca.PinnedConfig(token.Roots, meshpb.ServerName, []string{"h2"})
	verify := config.VerifyConnection
	var handshake atomic.Pointer[error] // gRPC would return the text only
	handshake.Store(new(error))
	var presented atomic.Pointer[ca.Chain]
	config.VerifyConnection = func(cs tls.ConnectionState) error {
		err := verify(cs)
		handshake.Store(&err)
		presented.Store(new(ca.Chain(cs.PeerCertificates)))
		return err
	}
	conn, err := grpc.NewClient("passthrough:///"+server, grpc.WithContextDialer(cfg.DialServer), grpc.WithTransportCredentials(credentials.NewTLS(config)))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrUnreachable, err)
	}
	defer func() { _ = conn.Close() }()
	resp, err := meshpb.NewMeshClient(conn).Join(ctx, request)
	if err != nil {
		return nil, cause(cfg, *handshake.Load(), err)
	}
	return accept(cfg, token, key, *presented.Load(), resp)
}

// cause maps a failure to one of the package's errors.
func cause(cfg Config, handshake, err error) error {
	switch {
	case handshake == nil:
	case errors.Is(handshake, ca.ErrNotYetValid), errors.Is(handshake, ca.ErrExpired):
		return fmt.Errorf("%w: check the time on this host and on the server: %w", ErrClock, handshake)
	default:
		return fmt.Errorf("%w: %w", cfg.impostor(), handshake)
	}
	reason, at := meshpb.ReasonOf(err)
	message := status.Convert(err).Message() + skew(at)
	kind, known := map[meshpb.Reason]error{
		meshpb.ReasonTokenUsed:    ErrTokenUsed,
		meshpb.ReasonTokenExpired: ErrTokenExpired,
		meshpb.ReasonTokenNode:    ErrOtherNode,
		meshpb.ReasonTokenUnknown: ErrBadToken,
		meshpb.ReasonNameInUse:    ErrNameInUse,
		meshpb.ReasonNotStale:     ErrNotStale,
		meshpb.ReasonNodeUnknown:  ErrDeleted,
		meshpb.ReasonClock:        ErrClock,
		meshpb.ReasonIssuer:       ErrIssuer,
	}[reason]
	switch {
	case known:
		return fmt.Errorf("%w: %s", kind, message)
	case reason == "", reason == meshpb.ReasonTooMany, reason == meshpb.ReasonStore, reason == meshpb.ReasonStopping, reason == meshpb.ReasonNoQuorum:
		return fmt.Errorf("%w: %s: %s", ErrUnreachable, status.Code(err), message)
	default:
		return fmt.Errorf("%w: %s", ErrRefused, message)
	}
}

// skew describes the offset between this host's clock and a server's, or returns "" if it is insignificant.
func skew(server time.Time) string {
	off := time.Since(server).Round(time.Second)
	switch {
	case server.IsZero() || off.Abs() < minSkew:
		return ""
	case off < 0:
		return fmt.Sprintf(" (this host's clock is %s behind the server's)", -off)
	default:
		return fmt.Sprintf(" (this host's clock is %s ahead of the server's)", off)
	}
}

// accept returns the identity in the response, which must contain a certificate for this node and the
// roots that the token pins. After a rotation, it contains their successors instead, which must also
// validate the server that the pin has already authenticated.
func accept(cfg Config, token ca.JoinToken, key *ecdsa.PrivateKey, server ca.Chain, resp *meshpb.JoinResponse) (*Identity, error) {
	var bundle ca.Bundle
	if err := json.Unmarshal(resp.GetBundle(), &bundle); err != nil {
		return nil, fmt.Errorf("%w: invalid root certificates: %w", cfg.impostor(), err)
	}
	if got := bundle.Hash(resp.GetTrustDomain()); got != token.Roots {
		ours := ca.ExpectKind(resp.GetTrustDomain(), spiffe.KindServer)
		if _, _, err := ca.VerifyPeer(bundle, server.DER(), time.Now(), x509.ExtKeyUsageServerAuth, ours); err != nil {
			return nil, fmt.Errorf("%w: it sent root certificates with hash %s, expected %s", cfg.impostor(), got, token.Roots)
		}
	}
	leaf, err := ca.ParseIssued(bundle, resp.GetChain(), key, spiffe.Node(resp.GetTrustDomain(), cfg.Node))
	clocks := ""
	if leaf != nil {
		clocks = skew(leaf.NotBefore().Add(ca.Backdate)) // the server's clock when it signed
	}
	switch {
	case errors.Is(err, ca.ErrNotYetValid), errors.Is(err, ca.ErrExpired):
		return nil, fmt.Errorf("%w: the newly issued certificate is not currently valid%s; fix the clock and restart the agent; the join credentials remain valid until they expire",
			ErrClock, clocks)
	case err != nil:
		return nil, fmt.Errorf("%w: invalid certificate in the response: %w", ErrRefused, err)
	case clocks != "":
		cfg.Log.Warn("clock skew detected; certificates are rejected if it exceeds five minutes", slog.String("clocks", clocks))
	}
	servers := resp.GetServers()
	if len(servers) == 0 {
		servers = token.Servers
	}
	return &Identity{TrustDomain: resp.GetTrustDomain(), Node: cfg.Node, Servers: servers, Bundle: bundle, Leaf: leaf}, nil
}
