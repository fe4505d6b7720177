package docs_test

import (
	"testing"

	"github.com/meshd/meshd/tests/repo/docs"
)

func TestReadOnly(t *testing.T) {
	t.Parallel()

	for script, want := range map[string]bool{
		"meshctl services -n shop":                        true,
		"meshctl alerts history --since 1h":               true,
		"curl -s -H 'x-user: ada' http://api/ | sort -u":  true,
		"meshctl services protocol api tcp":               false,
		"meshctl alerts ack errors/default/api":           false,
		"meshctl intention observe web api":               false,
		"meshctl nodes && meshctl drain vm":               false,
		"meshctl explain $(meshctl token join --node vm)": false,
		"curl -sX POST http://api/":                       false,
		"curl --data x http://api/":                       false,
		"curl 'http://api/":                               false,
	} {
		if got := docs.ReadOnly(script); got != want {
			t.Errorf("ReadOnly(%q) = %t, want %t", script, got, want)
		}
	}
}
