package check_test

import (
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/meshd/meshd/agent/check"
	"github.com/meshd/meshd/catalog"
	assert "github.com/meshd/meshd/tests/testutil/check"
)

// checkUser returns nobody if the test can switch users, and otherwise the test's own user.
func checkUser() *user.User {
	if os.Geteuid() == 0 {
		return assert.Must(user.Lookup("nobody"))
	}
	return assert.Must(user.LookupId(strconv.Itoa(os.Geteuid())))
}

func script(text string) catalog.Check {
	return catalog.Check{Name: "script", Command: []string{"/bin/sh", "-c", text}, User: checkUser().Username, Interval: second()}
}

func TestCommand(t *testing.T) {
	t.Parallel()
	account := checkUser()
	program := func(user string, command ...string) catalog.Check {
		return catalog.Check{Name: "program", Command: command, User: user, Interval: second()}
	}
	writable := filepath.Join(t.TempDir(), "check")
	assert.NoError(t, os.WriteFile(writable, []byte("#!/bin/sh\n"), 0o700))
	assert.NoError(t, os.Chmod(writable, 0o777))
	rows := []struct {
		check  catalog.Check
		health catalog.Health
		output string
	}{
		{script("echo out; echo err >&2 # secret"), catalog.HealthPassing, "^command /bin/sh: exit status 0\nout\nerr$"},
		{script("exit 1"), catalog.HealthWarning, "exit status 1$"},
		{script("exit 2"), catalog.HealthCritical, "exit status 2$"},
		{script("kill -9 $$"), catalog.HealthCritical, "signal: killed$"},
		{script("id -u; id -g; pwd"), catalog.HealthPassing, "\n" + account.Uid + "\n" + account.Gid + "\n/$"},
		{script("head -c 1000000 /dev/zero | tr '\\0' x"), catalog.HealthPassing, "\n" + strings.Repeat("x", 4000) + "x{1,93}…$"},
		{program(account.Uid, "/usr/bin/env"), catalog.HealthPassing, "0\nPATH=.*\nHOME=.*\nUSER=.*\nLOGNAME=.*$"},
		{program(account.Uid, "/bin/echo", "$HOME; *"), catalog.HealthPassing, `\n\$HOME; \*$`},
		{program("no-such-user", "/bin/true"), catalog.HealthCritical, "cannot find user no-such-user"},
		{program(account.Uid, "/no/such/program"), catalog.HealthCritical, "does not exist"},
		{program(account.Uid, writable), catalog.HealthCritical, "writable by users other than root"},
	}
	var groups []*check.Group
	for _, row := range rows {
		groups = append(groups, run(t, check.Config{}, row.check))
	}
	for i, row := range rows {
		if s := until(t, groups[i], ran); s.Health != row.health || !regexp.MustCompile(row.output).MatchString(s.Output) {
			t.Errorf("%q: got %s, %.200q", row.check.Command, s.Health, s.Output)
		}
	}
}

func TestCommandLeavesNoProcessBehind(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"sleep 600 & echo $!":                     "exit status 0",
		"trap '' TERM; sleep 600 & echo $!; wait": "timed out after 2s",
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel()
			c := script(text)
			c.Timeout = 2 * second()
			s := until(t, run(t, check.Config{}, c), func(s check.State) bool { return strings.Contains(s.Output, want+"\n") })
			_, child, _ := strings.Cut(s.Output, "\n")
			assert.Eventually(t, "the child is killed", func() bool {
				stat, err := os.ReadFile("/proc/" + child + "/stat")
				return err != nil || strings.Contains(string(stat), ") Z ")
			})
		})
	}
}
