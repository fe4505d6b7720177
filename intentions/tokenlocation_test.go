package intentions_test

import (
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/meshd/meshd/intentions"
	"github.com/meshd/meshd/intentions/jwt"
	"github.com/meshd/meshd/intentions/jwt/jwttest"
)

// tokenChecker returns a valid token, and a function that decides a request in which "$" stands for that token.
func tokenChecker(tb testing.TB, name string) (string, func(authorization, cookies, query string) intentions.Decision) {
	tb.Helper()
	const key = jwttest.Signer("one")
	i, sample := allow("web", "api"), httpRequest("GET", "/", nil)
	i.JWT = &intentions.JWTMatch{Provider: "sso", Audiences: []string{"*"}}
	provider := intentions.JWTProvider{Issuer: jwttest.Issuer, Cookie: name, Query: name}
	facts := intentions.Facts{Issuers: map[string]intentions.Issuer{"sso": provider.Resolve([]jwt.Key{key.Key()})}}
	policy, err := facts.Compile(td, sample.Destination, []intentions.Intention{i})
	if err != nil {
		tb.Fatal(err)
	}
	token := key.Token(sample.Now.Add(time.Hour), `"aud":"api"`)
	fill := strings.NewReplacer("$", token).Replace
	return token, func(authorization, cookies, query string) intentions.Decision {
		r := httpRequest("GET", "/", headerMap{"authorization": {fill(authorization)}, "cookie": strings.Split(fill(cookies), "\n")})
		r.HTTP.Query = fill(query)
		return policy.Decide(r)
	}
}

func TestTokenLocations(t *testing.T) {
	t.Parallel()
	_, decide := tokenChecker(t, "a_t")
	for want, rows := range map[jwt.Problem]string{ // Authorization|cookies|query
		jwt.None:    "Bearer $|| / |x=1; a_t=$| / |x=1\na_t=\"$\"| / ||x&a_t=$&a_tx=1 / Bearer $|a_t=$|a_t=$ / Bearer $|a_t=| / Basic YTpi|a_t=$|",
		jwt.Missing: "|| / |A_T=$| / |xa_t=$| / ||x=1;a_t=$ / Token $||",
		jwt.Several: "Bearer x|a_t=$| / Token x.y.z|a_t=$| / |a_t=$|a_t=x / |a_t=$\na_t=x| / |a_t=$; x=1, a_t=x| / |a_t=$; x=1 a_t=x| / " +
			"||a_t=$&A.T=x / ||a_t=$&%61_t=x / ||a_t=$&a_t[]=x / ||a_t=$&[a_t]=x / ||a_t=$&x=1;a_t=x",
	} {
		for row := range strings.SplitSeq(rows, " / ") {
			parts := strings.Split(row, "|")
			if d := decide(parts[0], parts[1], parts[2]); d.Token != want || d.Allowed != (want == jwt.None) {
				t.Errorf("%q: %+v, want %q", row, d, want)
			}
		}
	}
	if _, decide = tokenChecker(t, ""); decide("", "access_token=$; =$", "access_token=$&=$").Allowed {
		t.Error("a provider reads cookies or the query by default")
	}
}

// FuzzTokenLocations checks that a Go application never reads a token other than the verified one.
func FuzzTokenLocations(f *testing.F) {
	token, decide := tokenChecker(f, "t")
	f.Add("t=x")
	f.Add("a=1; %74=x&b")
	f.Fuzz(func(t *testing.T, text string) {
		text = strings.NewReplacer("$", token, "\n", "").Replace(text)
		if !decide("Bearer $", text, text).Allowed {
			return
		}
		values, _ := url.ParseQuery(text)
		for _, c := range (&http.Request{Header: http.Header{"Cookie": {text}}}).CookiesNamed("t") {
			values.Add("t", c.Value)
		}
		for _, v := range values["t"] {
			if v = strings.Trim(v, "\" \t"); v != "" && v != token {
				t.Errorf("the application reads %q", v)
			}
		}
	})
}
