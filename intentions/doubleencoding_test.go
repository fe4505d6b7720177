package intentions_test

import (
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/meshd/meshd/intentions"
)

// checkDecodingTwice sends an opaque path through two applications in a row, and returns how many policies allow it.
func checkDecodingTwice(t *testing.T, target string) (allowed int) {
	t.Helper()
	first, readings, _ := intentions.ReadAnyPath(target)
	if first != intentions.OpaquePath {
		return 0
	}
	r := httpRequest("GET", first, nil)
	r.HTTP.Readings = readings
	for i, small := range smallPolicies() {
		if !compile(t, rules(small.rules...)).Decide(r).Allowed {
			continue
		}
		allowed++
		for _, once := range sights(target) {
			for _, twice := range sights(once) {
				if plain := nothing.ReplaceAllString(unescape(twice, true), "/"); !small.allows(plain) {
					t.Fatalf("policy %d allows %q, which an application reads as %q", i, target, plain)
				}
			}
		}
	}
	return allowed
}

func TestDecodingTwiceRevealsNoDeniedPath(t *testing.T) {
	t.Parallel()
	tokens := strings.Fields("a b / a/ /a /b %2F %252F %252f %25252F . %2e %252e ; %253B %2561 %2562 %25%362 %25 %2532 F")
	random, allowed := rand.New(rand.NewPCG(1, 2)), 0
	for range 2000 {
		target := "/"
		for range 1 + random.IntN(6) {
			target += tokens[random.IntN(len(tokens))]
		}
		allowed += checkDecodingTwice(t, target)
	}
	if allowed < 500 {
		t.Errorf("only %d requests were allowed", allowed)
	}
}

func FuzzDecodingTwice(f *testing.F) {
	for _, seed := range []string{"/a/b%252Fc", "/%2562", "/a/%252e%252e/b", "/%25%2536%2532", "/a%5C%2562"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, target string) { checkDecodingTwice(t, target[:min(len(target), 48)]) })
}
