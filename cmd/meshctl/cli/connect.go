package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/meshd/meshd/agent"
	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/server/client"
)

// address returns the server address from the flags, environment or context, in that order, or "" if none is set.
func (a *App) address() (string, error) {
	one, err := a.context()
	return a.first(a.Address, "MESH_ADDR", one.Address), err
}

// HasConnectionFlags reports whether any flag says how to connect to the servers.
func (a *App) HasConnectionFlags() bool { return a.Address+a.CACert+a.TokenFile+a.ContextName != "" }

// rejectCredentials returns an error if the flags specify a token or roots, which the admin socket would ignore.
func (a *App) rejectCredentials() error {
	if a.TokenFile == "" && a.CACert == "" {
		return nil
	}

	flag := "--token-file"
	if a.TokenFile == "" {
		flag = "--ca-cert"
	}

	return Usage("%s does not apply to a server's admin socket, which grants full access: add --addr HOST, or remove the flag", flag)
}

// HasAddress reports whether the flags, environment or context specify a server.
func (a *App) HasAddress() (bool, error) {
	address, err := a.address()
	return address != "" || a.HasConnectionFlags(), err
}

// Client returns a client for the servers specified by the flags, environment or context, or else for the local server.
func (a *App) Client() (*client.Client, error) {
	address, err := a.address()
	if err != nil {
		return nil, err
	}
	cfg := client.Config{Address: address, Claims: client.ClaimsFromEnv(a.Env)}
	local := strings.HasPrefix(address, "unix://")
	if address == "" || local {
		if err := a.rejectCredentials(); err != nil {
			return nil, err
		}
	}
	if address == "" {
		return a.localClient()
	}
	if local {
		return client.New(cfg)
	}
	if cfg.Token, err = a.token(); err != nil {
		return nil, err
	}
	text, err := a.rootsPEM()
	if err != nil {
		return nil, err
	}
	return a.connect(cfg, text)
}

// AnonymousConfig returns the servers' address and roots without a token, for a command that obtains one.
func (a *App) AnonymousConfig() (client.Config, error) {
	address, err := a.address()
	if err != nil {
		return client.Config{}, err
	}
	if address == "" {
		return client.Config{}, Usage("no server was specified: set --addr or MESH_ADDR")
	}
	if strings.HasPrefix(address, "unix://") {
		if err := a.rejectCredentials(); err != nil {
			return client.Config{}, err
		}
	}
	text, err := a.rootsPEM()
	if err != nil {
		return client.Config{}, err
	}
	if text == "" && !strings.HasPrefix(address, "unix://") {
		return client.Config{}, Usage("cannot verify the server: set --ca-cert or MESH_CACERT to its root certificates")
	}
	roots, err := parseRoots(text)
	return client.Config{Address: address, Roots: roots}, err
}

// localClient returns a client for the local server.
func (a *App) localClient() (*client.Client, error) {
	const elsewhere = "specify a server with --addr or MESH_ADDR, or save one with meshctl login"
	for _, path := range a.serverSockets() {
		_, err := os.Stat(path)
		if err == nil {
			return client.New(client.Config{Address: "unix://" + path, Claims: client.ClaimsFromEnv(a.Env)})
		}
		if errors.Is(err, fs.ErrPermission) {
			return nil, Fail(ExitPermission, "no server was specified, and only root and the server's user can access the local server (%s)\n  → run this with sudo, or %s", path, elsewhere)
		}
		if _, err := os.Stat(filepath.Join(filepath.Dir(path), "store")); err == nil && filepath.Base(path) == "admin.sock" {
			return nil, Fail(ExitUnreachable, "no server was specified, and the local server is not running, or is still starting: %s contains server state but no admin.sock\n  → check systemctl status meshd-server, or %s", filepath.Dir(path), elsewhere)
		}
	}
	text, todo := "no server was specified, and none is running on this machine", elsewhere
	if _, err := os.Stat(agent.DefaultSocket); err == nil {
		text += "; to query the local agent instead, run sudo meshctl check"
	} else if _, err := os.Stat(agent.DefaultDataDir); err == nil {
		text += fmt.Sprintf("; the local agent is not running either: it has state in %s, but %s does not exist", agent.DefaultDataDir, agent.DefaultSocket)
		todo = "check systemctl status meshd-agent, or " + elsewhere
	}
	return nil, Fail(ExitUnreachable, "%s\n  → %s", text, todo)
}

// serverSockets returns the sockets on which a local server or meshd dev may listen for its own user and root.
func (a *App) serverSockets() []string {
	paths := []string{"/var/lib/meshd/server/admin.sock", "/run/meshd/server.sock"}
	if dir := a.Env("XDG_RUNTIME_DIR"); dir != "" {
		paths = append(paths, filepath.Join(dir, "meshd", "server.sock"))
	}
	return append(paths, filepath.Join(os.TempDir(), "meshd-"+strconv.Itoa(os.Getuid()), "server.sock"))
}

// first returns the value from the flag, environment or context, in that order. A context selected by a flag takes precedence
// over the environment.
func (a *App) first(flag, variable, kept string) string {
	switch {
	case flag != "":
		return flag
	case a.ContextName != "" && kept != "":
		return kept
	default:
		return cmp.Or(a.Env(variable), kept)
	}
}

// rootsPEM returns the contents of the CA file specified by the flag or environment, or else the context's roots.
func (a *App) rootsPEM() (string, error) {
	path := cmp.Or(a.CACert, a.Env("MESH_CACERT"))
	if path == "" || a.CACert == "" && a.ContextName != "" && a.chosen.Roots != "" {
		return a.chosen.Roots, nil
	}
	data, err := credential.ReadFile(path)
	if err != nil {
		return "", Usage("MESH_CACERT: %v", err)
	}
	if _, err := ca.ParseRootsPEM(data); err != nil {
		return "", Usage("MESH_CACERT %s: %v", path, err)
	}
	return string(data), nil
}

// parseRoots parses PEM roots. It returns an empty bundle if text is empty.
func parseRoots(text string) (ca.Bundle, error) {
	if text == "" {
		return ca.Bundle{}, nil
	}
	roots, err := ca.ParseRootsPEM([]byte(text))
	if err != nil {
		return roots, Usage("invalid root certificates: %v", err)
	}
	return roots, nil
}

// PEM returns the roots of all trust domains.
func PEM(roots ca.Bundle) []byte {
	var pem []byte
	for _, domain := range roots.TrustDomains() {
		pem = append(pem, roots.PEM(domain)...)
	}
	return pem
}

// token returns the token from the flag, environment or context, and records its source. A context selected by a flag takes
// precedence over the environment. The result is empty if there is no token.
func (a *App) token() (ca.Secret, error) {
	kept, path, text := a.chosen.Token, cmp.Or(a.TokenFile, a.Env("MESH_TOKEN_FILE")), a.Env("MESH_TOKEN")
	switch {
	case a.TokenFile != "":
		a.tokenFrom = "--token-file " + path
	case kept != "" && (a.ContextName != "" || text == "" && path == ""):
		a.tokenFrom = "your context: save a new token with meshctl login, or renew your login with meshctl login --oidc"
		return ca.NewSecret([]byte(kept)), nil
	case text != "":
		a.tokenFrom = "MESH_TOKEN"
		return ca.NewSecret([]byte(text)), nil
	case path == "":
		if a.chosen.Address != "" {
			a.tokenFrom = "your context, which is logged out: run meshctl login --oidc"
		}
		return ca.Secret{}, nil
	default:
		a.tokenFrom = "MESH_TOKEN_FILE, " + path
	}
	data, err := credential.ReadFile(path)
	if err != nil {
		return ca.Secret{}, Usage("cannot read the token file: %v", err)
	}
	if text = credential.Clean(data); text == "" {
		a.tokenFrom += ", which is empty"
	}
	return ca.NewSecret([]byte(text)), nil
}

// WithTokenSource adds the token's source to an error about a rejected token.
func (a *App) WithTokenSource(err error) error {
	if e, ok := errors.AsType[*client.Error](err); ok && e.Code == client.CodeUnauthorized && a.tokenFrom != "" {
		e.Next = "the token came from " + a.tokenFrom
	}
	return err
}
