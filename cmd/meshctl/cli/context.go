package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/credential"
	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/server/client"
)

// contexts is the configuration file, which lists the meshes that the user is logged in to.
type contexts struct {
	// Current is the context to use if none is named.
	Current  string                 `json:"current,omitempty"`
	Contexts map[string]meshContext `json:"contexts,omitempty"`
}

// meshContext holds the address and credentials of one mesh.
type meshContext struct {
	Address     string `json:"address"`
	TrustDomain string `json:"trust_domain,omitempty"`
	// Token and Roots store the secret and the PEM data inline, so that the file is self-contained.
	Token     string `json:"token,omitempty"`
	Roots     string `json:"roots,omitempty"`
	Namespace string `json:"namespace,omitempty"`
}

const configMode = 0o600

// configFile returns the path of the contexts file, or "" if there is no home directory.
func (a *App) configFile() string {
	if dir := a.Env("XDG_CONFIG_HOME"); filepath.IsAbs(dir) {
		return filepath.Join(dir, "meshctl", "config.hcl")
	}
	if dir := a.Env("APPDATA"); runtime.GOOS == "windows" && filepath.IsAbs(dir) {
		return filepath.Join(dir, "meshctl", "config.hcl")
	}
	if home := a.Env("HOME"); filepath.IsAbs(home) {
		return filepath.Join(home, ".config", "meshctl", "config.hcl")
	}
	return ""
}

// readContexts returns no contexts when there is no file.
func (a *App) readContexts() (contexts, error) {
	var c contexts
	path := a.configFile()
	if path == "" {
		return c, nil
	}
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return c, nil
	case err == nil && system.Perm(path, info)&0o077 != 0:
		return c, Usage("%s contains tokens but is readable by other users; run: %s", path, system.Chmod(path, configMode))
	}
	data, err := manifest.ReadConfigFile(path)
	if err == nil {
		err = manifest.DecodeConfig(path, data, &c)
	}
	if err != nil {
		return c, Usage("%v", err)
	}
	return c, nil
}

func (a *App) writeContexts(c contexts) error {
	path := a.configFile()
	if path == "" {
		return Usage("cannot locate the configuration directory: set HOME")
	}
	if err := system.MakePrivate(filepath.Dir(path)); err != nil {
		return err
	}
	return system.WriteFile(path, []byte(c.hcl()), configMode)
}

// hcl formats c as the file that readContexts reads.
func (c contexts) hcl() string {
	var b strings.Builder
	b.WriteString("# Written by meshctl login and meshctl context.\n")
	if c.Current != "" {
		fmt.Fprintf(&b, "current = %s\n", quoteHCL(c.Current))
	}
	b.WriteString("contexts = {\n")
	for _, name := range slices.Sorted(maps.Keys(c.Contexts)) {
		one := c.Contexts[name]
		fmt.Fprintf(&b, "  %s = {\n", quoteHCL(name))
		for _, f := range [][2]string{
			{"address", one.Address}, {"trust_domain", one.TrustDomain}, {"namespace", one.Namespace}, {"token", one.Token}, {"roots", one.Roots},
		} {
			if f[1] != "" {
				fmt.Fprintf(&b, "    %s = %s\n", f[0], quoteHCL(f[1]))
			}
		}
		b.WriteString("  }\n")
	}
	b.WriteString("}\n")
	return b.String()
}

// quoteHCL quotes s and escapes HCL template sequences. It supports printable text and line breaks, which is all that contexts contain.
func quoteHCL(s string) string {
	return strings.NewReplacer("${", "$${", "%{", "%%{").Replace(strconv.Quote(s))
}

// context returns the named context, or else the current one unless the flags or environment specify a server. The result is
// empty if there is none.
func (a *App) context() (meshContext, error) {
	if a.chosen != (meshContext{}) {
		return a.chosen, nil
	}
	name := a.ContextName
	if name == "" && (a.Address != "" || a.Env("MESH_ADDR") != "") {
		return meshContext{}, nil
	}
	all, err := a.readContexts()
	if err != nil {
		return meshContext{}, err
	}
	name = cmp.Or(name, a.Env("MESH_CONTEXT"), all.Current)
	if name == "" {
		return meshContext{}, nil
	}
	one, ok := all.Contexts[name]
	if !ok {
		return meshContext{}, all.unknown(name)
	}
	a.chosen = one
	return one, nil
}

func (c contexts) unknown(name string) error {
	names := slices.Sorted(maps.Keys(c.Contexts))
	if near := catalog.Closest(name, names); near != "" {
		return Usage("unknown context %q; did you mean %s?", name, near)
	}
	return Usage("unknown context %q; to create it, run: %s", name, shell.Command("meshctl login ADDRESS --name %s", name))
}

// LoginCommand returns the login command.
func LoginCommand(a *App) *cobra.Command {
	var name, fingerprint string
	var sso oidcLogin
	c := &cobra.Command{
		Use: "login ADDRESS", Short: "Log in to a mesh and save it as the current context",
		Args: func(cmd *cobra.Command, args []string) error {
			if sso.wanted() && len(args) == 0 {
				return nil
			}
			return Exactly(1, "a server address, or a comma-separated list of addresses")(cmd, args)
		},
		Long: `Save a mesh's address, root certificates and API token as a context in
~/.config/meshctl/config.hcl, which only you can read.

meshctl never trusts an unverified server. Provide either the root certificates, with
--ca-cert or MESH_CACERT, or their fingerprint, with --fingerprint. To print the
fingerprint, run "meshd server fingerprint" on a server.

The token is read from --token-file, MESH_TOKEN, MESH_TOKEN_FILE or standard input.
On a terminal, you are prompted for it.

With --oidc, you log in through your organization's identity provider and receive a
token that expires automatically. Omit ADDRESS to renew the current context's login.
In a CI job, use "meshctl token login" instead.`,
		Example: "  meshctl login 10.0.0.11 --name prod --fingerprint sha256:1f0c…\n  meshctl login 10.0.0.11,10.0.0.12,10.0.0.13 --ca-cert roots.pem < mesh.token\n  meshctl login --oidc",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return loginAgain(a, cmd, name, fingerprint, sso)
			}
			return logIn(a, cmd, args[0], name, fingerprint, sso)
		},
	}
	c.Flags().StringVar(&name, "name", "", "name of the context (default: the first label of the trust domain)")
	c.Flags().StringVar(&fingerprint, "fingerprint", "", `SHA-256 fingerprint of the root certificates, from "meshd server fingerprint"`)
	sso.flags(c)
	return a.Writes(c)
}

// loginRoots returns the PEM roots used to verify the server.
func loginRoots(a *App, cmd *cobra.Command, address, fingerprint string) (string, error) {
	if fingerprint == "" {
		pem, err := a.rootsPEM()
		if err == nil && pem == "" {
			err = Usage("cannot verify the server: pass --fingerprint with the output of \"meshd server fingerprint\", or the root certificates with --ca-cert or MESH_CACERT")
		}
		return pem, err
	}
	if a.CACert != "" {
		return "", Usage("--fingerprint and --ca-cert cannot be used together")
	}
	pin, err := client.ParseFingerprint(fingerprint)
	if err != nil {
		return "", Usage("--fingerprint: %v", err)
	}
	roots, err := client.PinnedRoots(cmd.Context(), address, pin)
	if err != nil {
		return "", err
	}
	return string(PEM(roots)), nil
}

func logIn(a *App, cmd *cobra.Command, address, name, fingerprint string, sso oidcLogin) error {
	if sso.wanted() && strings.HasPrefix(address, "unix://") {
		return Usage("the admin socket does not require a login: use --oidc with a server's network address")
	}
	if strings.HasPrefix(address, "unix://") {
		if err := a.rejectCredentials(); err != nil {
			return err
		}
	}
	if sso.wanted() && a.TokenFile != "" {
		return Usage("--token-file does not apply to an OIDC login, which obtains its own token: remove the flag")
	}
	all, err := a.readContexts()
	if err != nil {
		return err
	}
	one := meshContext{Address: address, Namespace: a.first(a.Namespace, "MESH_NAMESPACE", a.chosen.Namespace)}
	cfg := client.Config{Address: address}
	if !strings.HasPrefix(address, "unix://") {
		if one.Roots, err = loginRoots(a, cmd, address, fingerprint); err != nil {
			return err
		}
		if cfg.Roots, err = parseRoots(one.Roots); err != nil {
			return err
		}
		if sso.wanted() && a.DryRun { // logging in would create a token
			return a.ShowDryRun(Change{Kind: "context", Name: name, Change: "saved", Detail: "after an OIDC login through " + address})
		}
		if sso.wanted() {
			cfg.Token, err = sso.token(cmd, a, cfg)
		} else {
			cfg.Token, err = loginToken(cmd.Context(), a)
		}
		if err != nil {
			return err
		}
		one.Token = string(cfg.Token.Reveal())
	}
	api, err := client.New(cfg)
	if err != nil {
		return Usage("%v", err)
	}
	st, err := api.Whoami(cmd.Context())
	if err != nil {
		return err
	}
	one.TrustDomain = st.TrustDomain
	return a.saveContext(all, name, one)
}

// saveContext adds or replaces a context, and makes it the current one.
func (a *App) saveContext(all contexts, name string, one meshContext) error {
	if name == "" {
		name, _, _ = strings.Cut(one.TrustDomain, ".")
	}
	if err := catalog.CheckLabel(name); err != nil {
		return Usage("--name: %v", err)
	}
	if old, ok := all.Contexts[name]; ok && old.TrustDomain != one.TrustDomain {
		return Fail(ExitConflict, "context %s belongs to mesh %s, but this mesh is %s: choose another --name", name, old.TrustDomain, one.TrustDomain)
	}
	if a.DryRun {
		return a.ShowDryRun(Change{Kind: "context", Name: name, Change: "saved", Detail: "mesh " + one.TrustDomain + " at " + one.Address})
	}
	if all.Contexts == nil {
		all.Contexts = map[string]meshContext{}
	}
	all.Contexts[name], all.Current = one, name
	if err := a.writeContexts(all); err != nil {
		return err
	}
	a.Note("context %s: mesh %s at %s", name, one.TrustDomain, one.Address)
	return nil
}

// loginToken returns the token from the flags or environment, or reads it from standard input. On a terminal, it prompts without echoing.
func loginToken(ctx context.Context, a *App) (ca.Secret, error) {
	token, err := a.token()
	if err != nil || !token.IsZero() {
		return token, err
	}
	read := func() ([]byte, error) { return credential.Read(a.In) }
	if f, ok := a.In.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		fd := int(f.Fd())
		before, err := term.GetState(fd)
		if err != nil {
			return token, fmt.Errorf("read the terminal settings: %w", err)
		}
		defer func() {
			_ = term.Restore(fd, before) // ReadPassword doesn't restore the terminal if it's interrupted
			a.Note("")
		}()
		if _, err := fmt.Fprint(a.Err, "token: "); err != nil {
			return token, err
		}
		read = func() ([]byte, error) { return term.ReadPassword(fd) }
	}
	data, err := interruptible(ctx, read)
	if err != nil && !errors.Is(err, io.EOF) {
		return token, err
	}
	text := credential.Clean(data)
	if text == "" || strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return token, Usage("no valid token on standard input; use --token-file, MESH_TOKEN_FILE or MESH_TOKEN")
	}
	return ca.NewSecret([]byte(text)), nil
}

// ReadPipedSecret returns the secret on standard input, or "" if that is a terminal.
func (a *App) ReadPipedSecret(ctx context.Context) (string, error) {
	if f, ok := a.In.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		return "", nil
	}
	data, err := interruptible(ctx, func() ([]byte, error) { return credential.Read(a.In) })
	return credential.Clean(data), err
}

// interruptible calls read, and returns early if the command is interrupted.
func interruptible(ctx context.Context, read func() ([]byte, error)) ([]byte, error) {
	type result struct {
		data []byte
		err  error
	}
	done := make(chan result, 1)
	go func() { // may block until the process exits
		data, err := read()
		done <- result{data, err}
	}()
	select {
	case r := <-done:
		return r.data, r.err
	case <-ctx.Done():
		return nil, Fail(ExitError, "interrupted")
	}
}

// ContextCommand returns the context command.
func ContextCommand(a *App) *cobra.Command {
	return Group(&cobra.Command{
		Use: "context", Short: "List and switch between saved meshes",
		Long: "A context stores the address, root certificates, API token and default namespace of\na mesh. Create one with \"meshctl login\".",
	},
		Reads(&cobra.Command{
			Use: "list", Short: "List contexts and mark the current one", Args: NoArgs, Example: "  meshctl context list",
			RunE: func(*cobra.Command, []string) error { return listContexts(a) },
		}),
		a.Writes(&cobra.Command{
			Use: "use NAME", Short: "Switch to another context", Args: Exactly(1, "the name of a context"), Example: "  meshctl context use prod",
			RunE: func(_ *cobra.Command, args []string) error {
				return changeContexts(a, args[0], func(c *contexts) { c.Current = args[0] }, "selected", "switched to context %s")
			},
		}),
		a.Writes(&cobra.Command{
			Use: "delete NAME", Short: "Delete a context and its saved token", Args: Exactly(1, "the name of a context"),
			Long:    "Delete a context and the local copy of its token. The token stays valid on the servers.",
			Example: "  meshctl context delete staging",
			RunE: func(_ *cobra.Command, args []string) error {
				return changeContexts(a, args[0], func(c *contexts) {
					delete(c.Contexts, args[0])
					if c.Current == args[0] {
						c.Current = ""
					}
				}, "deleted", "deleted context %s")
			},
		}),
	)
}

// changeContexts modifies an existing context. participle describes the change in a dry run, and said is the message for a real run.
func changeContexts(a *App, name string, change func(*contexts), participle, said string) error {
	all, err := a.readContexts()
	if err != nil {
		return err
	}
	if _, ok := all.Contexts[name]; !ok {
		return all.unknown(name)
	}
	if a.DryRun {
		return a.ShowDryRun(Change{Kind: "context", Name: name, Change: participle})
	}
	change(&all)
	if err := a.writeContexts(all); err != nil {
		return err
	}
	a.Note(said, name)
	return nil
}

// listContexts lists the contexts without their secrets.
func listContexts(a *App) error {
	if err := a.CheckFormat(); err != nil {
		return err
	}
	all, err := a.readContexts()
	if err != nil {
		return err
	}
	type shown struct {
		Name        string `json:"name"`
		Current     bool   `json:"current"`
		Address     string `json:"address"`
		TrustDomain string `json:"trust_domain"`
		Namespace   string `json:"namespace,omitempty"`
	}
	list := []shown{}
	t := Table{Columns: []string{"NAME", "CURRENT", "ADDRESS", "MESH", "NAMESPACE"}}
	for _, name := range slices.Sorted(maps.Keys(all.Contexts)) {
		one, star := all.Contexts[name], ""
		if name == all.Current {
			star = "*"
		}
		list = append(list, shown{name, name == all.Current, one.Address, one.TrustDomain, one.Namespace})
		t.Add(name, name, star, one.Address, one.TrustDomain, one.Namespace)
	}
	return a.Show(t, list)
}
