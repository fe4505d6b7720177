package intentions_test

import (
	"testing"

	"github.com/meshd/meshd/intentions"
)

func TestPathSetHasEverySpelling(t *testing.T) {
	t.Parallel()
	set, err := intentions.NewPathSet([]string{"/admin/*", "/pay", "/caf%C3%A9/*"}, []string{"/admin/ping", "/admin/static/*"})
	if err != nil {
		t.Fatal(err)
	}
	for want, paths := range map[bool][]string{
		true: {
			"/admin/", "/admin", "/admin/users", "/ADMIN/users", "/%61dmin/users", "/admin;v=1/users", "/admin%2Fusers", "//admin/users",
			"/./admin/users", "/x/../admin/users", "/x/%2e%2e/admin/users", "/x%2F..%2Fadmin/users", "//host/admin/users", "/admin//users",
			"/admin/../public", "/adm%C4%B1n/users", "/pay", "/pay/", "/Pay", "/pay;jsessionid=1", "/pay/.", "/CAF%c3%89/x",
			"/admin/static/../users", "/admin/static/%2e%2e/users", "/admin/static%2F..%2Fusers", "/admin/PING", "/admin/ping/", "/admin%2Fping",
		},
		false: {"/", "/administrator", "/payment", "/pay/1", "/x/admin/users", "/a//b", "/admin/ping", "/admin/static/a%20b.css", "*"},
	} {
		for _, path := range paths {
			first, readings, err := intentions.ReadPath(path)
			if got := set.Has(first, readings); err != nil || got != want {
				t.Errorf("Has(%q) = %t, %v; want %t", path, got, err, want)
			}
		}
	}
	if !set.Has(intentions.OpaquePath, nil) {
		t.Error("a path that nobody can read is not in the set")
	}
}

func TestOnePath(t *testing.T) {
	t.Parallel()
	for path, want := range map[string]string{
		"/%61dmin": "/admin", "/a//b": "/a/b", "/@scope%2Fname": "/@scope/name", "/a/./b": "/a/b", "/a/../b": "", "//a/b": "",
	} {
		first, readings, err := intentions.ReadPath(path)
		if got, ok := intentions.OnePath(first, readings); err != nil || ok != (want != "") || ok && got != want {
			t.Errorf("OnePath(%q) = %q, %t, %v; want %q", path, got, ok, err, want)
		}
	}
}

func TestBadPathPatterns(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"", "*", "admin", "/a/*/b", "/a/../b", "/%61", "/a;b", "/a?b", "/a//b"} {
		if _, _, err := intentions.ParsePathPattern(text); err == nil {
			t.Errorf("%q is accepted", text)
		}
	}
}
