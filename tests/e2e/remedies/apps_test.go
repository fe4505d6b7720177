package remedies_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"

	"github.com/meshd/meshd/server/attest/attesttest"
	"github.com/meshd/meshd/server/oidc/oidctest"
	"github.com/meshd/meshd/tests/testutil/check"
)

type appBehavior struct {
	status int
	delay  time.Duration
}

// app starts an HTTP application, or changes how it responds: app PORT [STATUS [DELAY]]. It appends request bodies to the file "posted".
func (s *scenario) app(args []string) {
	port, behavior := args[0], appBehavior{status: http.StatusOK}
	if len(args) > 1 {
		behavior.status = check.Must(strconv.Atoi(args[1]))
	}
	if len(args) > 2 {
		behavior.delay = check.Must(time.ParseDuration(args[2]))
	}
	if _, running := s.apps.Swap(port, behavior); running {
		return
	}
	listener, err := net.Listen("tcp", "127.0.0.1:"+port)
	s.Check(err)
	posted := check.Must(os.OpenFile(s.MkAbs("posted"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600))
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(posted, r.Body)
		stored, _ := s.apps.Load(port)
		now, _ := stored.(appBehavior)
		select {
		case <-time.After(now.delay):
			w.WriteHeader(now.status)
		case <-r.Context().Done():
		}
	})}
	go server.Serve(listener) //nolint:errcheck // it returns when it is closed
	s.Defer(func() { _, _ = server.Close(), posted.Close() })
}

// call sends a request to loopback, and succeeds with status 200: call PORT[/PATH] [METHOD [HEADER=VALUE | BODY]...].
func call(ctx context.Context, args []string) result {
	req := check.Must(http.NewRequestWithContext(ctx, http.MethodGet, "http://127.0.0.1:"+args[0], nil))
	for i, arg := range args[1:] {
		switch name, value, isHeader := strings.Cut(arg, "="); {
		case i == 0:
			req.Method = arg
		case name == "Host":
			req.Host = value
		case isHeader:
			req.Header.Set(name, value)
		default:
			req.Body = io.NopCloser(strings.NewReader(arg))
		}
	}
	client := &http.Client{Transport: &http.Transport{}, Timeout: *patience}
	defer client.CloseIdleConnections()
	response, err := client.Do(req)
	if err != nil {
		return result{err.Error(), 1}
	}
	defer response.Body.Close() //nolint:errcheck // only read
	body, err := io.ReadAll(response.Body)
	r := result{output: fmt.Sprintf("%d id:%s %s", response.StatusCode, response.Header.Get("Mesh-Error-Id"), body)}
	if err != nil || response.StatusCode != http.StatusOK {
		r.code = 1
	}
	return r
}

// dig queries a name server on loopback: dig PORT TYPE NAME.
func dig(args []string) result {
	response, err := dns.Exchange(new(dns.Msg).SetQuestion(dns.Fqdn(args[2]), dns.StringToType[args[1]]).SetEdns0(1232, false), "127.0.0.1:"+args[0])
	if err != nil {
		return result{err.Error(), 1}
	}
	return result{response.String(), response.Rcode}
}

// load repeats a call 20 times a second until the scenario ends.
func (s *scenario) load(args []string) {
	ctx, cancel := context.WithCancel(context.Background())
	var calls sync.WaitGroup
	calls.Go(func() {
		for tick := time.Tick(50 * time.Millisecond); ctx.Err() == nil; <-tick {
			calls.Go(func() { call(ctx, args) })
		}
	})
	s.Defer(func() {
		cancel()
		calls.Wait()
	})
}

// hold opens a connection that stays open until the scenario ends: hold PORT [LINE...].
func (s *scenario) hold(args []string) {
	conn, err := net.Dial("tcp", "127.0.0.1:"+args[0])
	s.Check(err)
	s.Defer(func() { _ = conn.Close() })

	// Use one write, because the server may reset the connection as soon as it has read the first line.
	if len(args) > 1 {
		_, err := io.WriteString(conn, strings.Join(args[1:], "\r\n")+"\r\n")
		s.Check(err)
	}
}

// files serves the scenario's directory over HTTPS at $files. Its root certificate is in files.pem, and quoted in $files_pem.
func (s *scenario) files([]string) {
	server := httptest.NewUnstartedServer(http.FileServer(http.Dir(s.MkAbs("."))))
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	server.StartTLS()
	s.Defer(server.Close)
	s.Setenv("files", server.URL)
	s.saveCertificate("files", server.Certificate().Raw)
}

func (s *scenario) saveCertificate(name string, der []byte) {
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	s.write(name+".pem", text)
	s.Setenv(name+"_pem", strconv.Quote(string(text)))
}

// cert writes a self-signed certificate to NAME.pem and NAME.key: cert NAME LIFETIME [HOST...]. If NAME starts with "root", it is a CA.
func (s *scenario) cert(args []string) {
	key := check.Must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: args[0]}, DNSNames: args[2:], KeyUsage: x509.KeyUsageDigitalSignature, BasicConstraintsValid: true,
		NotBefore: time.Now().AddDate(-1, 0, 0), NotAfter: time.Now().Add(check.Must(time.ParseDuration(args[1]))),
	}
	if strings.HasPrefix(args[0], "root") {
		template.IsCA, template.KeyUsage = true, x509.KeyUsageCertSign|x509.KeyUsageCRLSign
	}
	s.saveCertificate(args[0], check.Must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)))
	s.write(args[0]+".key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: check.Must(x509.MarshalPKCS8PrivateKey(key))}))
}

// jwt is a stand-in for the issuer https://issuer.test. It puts its keys in jwks.json and $jwks, and a token in host.jwt and $TOKEN.
// Each argument names a file of JSON claims, which it adds to a further token in FILE.jwt.
func (s *scenario) jwt(files []string) {
	signer := attesttest.NewSigner("key-1", nil)
	claims := attesttest.Claims{
		"iss": "https://issuer.test", "aud": "mesh", "sub": "a", "iat": time.Now().Unix(), "exp": time.Now().Add(time.Hour).Unix(),
		"repository_id": "74", "ref": "refs/heads/main",
	}

	for _, file := range files {
		extended := maps.Clone(claims)
		s.Check(json.Unmarshal([]byte(s.ReadFile(file)), &extended))
		s.write(file+".jwt", []byte(signer.JWT(extended)))
	}

	token := signer.JWT(claims)
	s.write("jwks.json", []byte(signer.JWKS()))
	s.write("host.jwt", []byte(token))
	s.Setenv("jwks", strconv.Quote(signer.JWKS()))
	s.Setenv("TOKEN", token)
}

// oidc starts a stand-in OpenID provider, whose settings are in $oidc. A stand-in browser opens every URL that is written to the file "browse".
// With the argument "overage", it omits the groups as Entra ID does, and sends an app role.
func (s *scenario) oidc(args []string) {
	provider := check.Must(oidctest.Start(s.MkAbs(".")))
	if len(args) == 1 && args[0] == "overage" {
		provider.SetUserInfo(attesttest.Claims{"groups": nil})
		provider.Issue(func(claims attesttest.Claims) string {
			claims = claims.With("groups", nil).With("_claim_names", map[string]string{"groups": "src1"})
			return provider.Signer.JWT(claims.With("roles", []string{"Mesh.Admin"}))
		})
	}
	s.Setenv("oidc", string(check.Must(json.Marshal(provider.Config))))
	ctx, cancel := context.WithCancel(context.Background())
	var browser sync.WaitGroup
	link, file := regexp.MustCompile(`(`+regexp.QuoteMeta(provider.URL)+`/\S+)\s`), s.MkAbs("browse")
	browser.Go(func() {
		opened := ""
		for tick := time.Tick(100 * time.Millisecond); ctx.Err() == nil; <-tick {
			text, _ := os.ReadFile(file)
			if m := link.FindStringSubmatch(string(text)); m != nil && m[1] != opened {
				opened = m[1]
				if response, err := provider.Client().Get(opened); err == nil {
					_ = response.Body.Close()
				}
			}
		}
	})
	s.Defer(func() {
		cancel()
		browser.Wait()
		provider.Close()
	})
}
