package cli

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os/exec"
	"runtime"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/server/client"
)

const (
	// callbackPort is fixed because many providers require an exact redirect URI.
	callbackPort = 7409
	// loginTime is how long the user has to log in at the provider.
	loginTime = 10 * time.Minute
	// pollFailures is how many consecutive server or provider failures a device login tolerates.
	pollFailures = 3
)

// oidcLogin holds the flags for an OIDC login.
type oidcLogin struct {
	on, device bool
	port       uint16
}

func (o *oidcLogin) flags(c *cobra.Command) {
	c.Flags().BoolVar(&o.on, "oidc", false, "log in through the mesh's OpenID Connect provider")
	c.Flags().BoolVar(&o.device, "device", false, "log in by confirming a code on another device (the default for --oidc over SSH)")
	c.Flags().Uint16Var(&o.port, "callback-port", callbackPort, "port on 127.0.0.1 that the browser is redirected to; 0 picks a free port")
}

func (o *oidcLogin) wanted() bool { return o.on || o.device }

// token guides the user through a login to the servers in cfg, and returns the API token.
func (o *oidcLogin) token(cmd *cobra.Command, a *App, cfg client.Config) (ca.Secret, error) {
	api, err := client.New(cfg)
	if err != nil {
		return ca.Secret{}, Usage("%v", err)
	}
	ctx, cancel := context.WithTimeout(cmd.Context(), loginTime)
	defer cancel()
	verifier := rand.Text() + rand.Text()
	var login client.Login
	if o.device || !cmd.Flags().Changed("device") && a.Env("SSH_CONNECTION") != "" && a.Env("BROWSER") == "" {
		login, err = deviceLogin(ctx, a, api, verifier)
	} else {
		login, err = browserLogin(ctx, a, api, verifier, o.port)
	}
	switch {
	case err == nil:
	case cmd.Context().Err() != nil:
		return ca.Secret{}, Fail(ExitError, "interrupted")
	case ctx.Err() != nil:
		return ca.Secret{}, Fail(ExitError, "the login was not completed within %s: run the command again", loginTime)
	default:
		return ca.Secret{}, err
	}
	a.Note("logged in as %s until %s, with policies %s", login.User, login.Expires.Local().Format(Clock), strings.Join(login.Policies, ", "))
	for _, variable := range []string{"MESH_TOKEN", "MESH_TOKEN_FILE", "MESH_ADDR"} {
		if a.Env(variable) != "" {
			a.Note("%s is set, so commands use this login only with --context", variable)
		}
	}
	return ca.NewSecret([]byte(login.Secret)), nil
}

func browserLogin(ctx context.Context, a *App, api *client.Client, verifier string, port uint16) (client.Login, error) {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", fmt.Sprintf("127.0.0.1:%d", port))
	if err != nil {
		return client.Login{}, Fail(ExitError, "%v\n  → cancel any other login in progress, or use --callback-port or --device", err)
	}
	start := client.LoginStart{
		RedirectURI: "http://" + listener.Addr().String() + "/callback", State: rand.Text(), CodeChallenge: client.CodeChallenge(verifier),
	}
	answers := make(chan url.Values, 1)
	server := &http.Server{Handler: callback(start.State, answers), ReadHeaderTimeout: time.Minute}
	go server.Serve(listener) //nolint:errcheck // it returns when the server is closed
	defer server.Close()      //nolint:errcheck // the page was sent
	prompt, err := api.StartLogin(ctx, start)
	if err != nil {
		return client.Login{}, err
	}
	a.Note("complete the login in your browser; if it does not open, visit\n\n  %s\n", prompt.URL)
	browse(ctx, a, prompt.URL)
	defer a.Progress("Waiting for you to log in")()
	select {
	case <-ctx.Done():
		return client.Login{}, ctx.Err()
	case answer := <-answers:
		if answer.Has("error") {
			return client.Login{}, Fail(ExitPermission, "the identity provider rejected the login: %q", answer.Get("error")+": "+answer.Get("error_description"))
		}
		return api.FinishLogin(ctx, client.LoginGrant{Code: answer.Get("code"), CodeVerifier: verifier, RedirectURI: start.RedirectURI})
	}
}

// callback accepts only a redirect with the expected state. Any web page can reach the port, and must not be able to abort the
// login or inject a code.
func callback(state string, answers chan<- url.Values) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Get("state") != state {
			http.Error(w, "This response does not match the login in progress. Open the latest link in your terminal.", http.StatusBadRequest)
			return
		}
		const page = "You can close this page and return to meshctl.\n"
		w.Header().Set("Content-Length", fmt.Sprint(len(page)))
		_, _ = io.WriteString(w, page) // the login continues without the browser
		_ = http.NewResponseController(w).Flush()
		select {
		case answers <- r.URL.Query():
		default:
		}
	}
}

// browse tries to open a web page. It accepts only HTTPS URLs, because the opener can also launch programs and open files.
func browse(ctx context.Context, a *App, address string) {
	opener := "xdg-open"
	if runtime.GOOS == "darwin" {
		opener = "open"
	}
	// The browser outlives the login.
	browser := exec.CommandContext(context.WithoutCancel(ctx), cmp.Or(a.Env("BROWSER"), opener), address) //nolint:gosec // the user's own choice
	if strings.HasPrefix(address, "https://") && browser.Start() == nil {
		go browser.Wait() //nolint:errcheck // the URL is also printed
	}
}

func deviceLogin(ctx context.Context, a *App, api *client.Client, verifier string) (client.Login, error) {
	prompt, err := api.StartLogin(ctx, client.LoginStart{CodeChallenge: client.CodeChallenge(verifier)})
	if err != nil {
		return client.Login{}, err
	}
	a.Note("confirm the code %s on any device, at\n\n  %s\n", prompt.UserCode, prompt.URL)
	defer a.Progress("Waiting for you to confirm the code")()
	for seconds, failures := max(prompt.Interval, 1), 0; ; {
		select {
		case <-ctx.Done():
			return client.Login{}, ctx.Err()
		case <-time.After(time.Duration(seconds) * time.Second):
		}
		login, err := api.FinishLogin(ctx, client.LoginGrant{DeviceCode: prompt.DeviceCode, CodeVerifier: verifier})
		switch {
		case failures < pollFailures && (hasCode(err, client.CodeUnavailable) || hasCode(err, client.CodeUnreachable)):
			failures++
			a.Note("retrying: %v", err)
		case err != nil || !login.Pending:
			return login, err
		case login.SlowDown:
			seconds += 5 // RFC 8628, section 3.5
		default:
			failures = 0
		}
	}
}

func hasCode(err error, code client.Code) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Code == code
}

// useContext gives the named or current context precedence over the environment.
func (a *App) useContext(name string) (meshContext, error) {
	all, err := a.readContexts()
	if err != nil {
		return meshContext{}, err
	}
	if a.ContextName = cmp.Or(name, a.ContextName, a.Env("MESH_CONTEXT"), all.Current); a.ContextName == "" {
		return meshContext{}, Usage("no context exists yet; to create one, run: meshctl login ADDRESS --oidc --fingerprint FINGERPRINT")
	}
	return a.context()
}

// loginAgain logs in to the mesh that other commands would use.
func loginAgain(a *App, cmd *cobra.Command, name, fingerprint string, sso oidcLogin) error {
	if address := cmp.Or(a.Address, a.Env("MESH_ADDR")); address != "" && a.ContextName == "" {
		return logIn(a, cmd, address, name, fingerprint, sso)
	}
	one, err := a.useContext(name)
	if err != nil {
		return err
	}
	return logIn(a, cmd, one.Address, a.ContextName, fingerprint, sso)
}

// LogoutCommand returns the logout command.
func LogoutCommand(a *App) *cobra.Command {
	return a.Writes(&cobra.Command{
		Use: "logout", Short: "Log out of the current context's OIDC session", Args: NoArgs,
		Long:    "Revoke the token from \"meshctl login --oidc\" and remove it from the context. The\ncontext keeps its address and root certificates, so you can log in again.",
		Example: "  meshctl logout\n  meshctl logout --context prod",
		RunE: func(cmd *cobra.Command, _ []string) error {
			one, err := a.useContext("")
			if err != nil {
				return err
			}
			roots, err := parseRoots(one.Roots)
			if err != nil {
				return err
			}
			api, err := client.New(client.Config{Address: one.Address, Roots: roots, Token: ca.NewSecret([]byte(one.Token))})
			if err == nil && one.Token != "" {
				_, err = api.Logout(cmd.Context())
			}
			if err != nil && !hasCode(err, client.CodeUnauthorized) { // unauthorized means that the session already ended
				return err
			}
			one.Token = ""
			return changeContexts(a, a.ContextName, func(c *contexts) { c.Contexts[a.ContextName] = one }, "logged out", "logged out of context %s")
		},
	})
}
