package discover_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/meshd/meshd/internal/discover"
	"github.com/meshd/meshd/tests/testutil/check"
)

func TestCheck(t *testing.T) {
	t.Parallel()
	for entry, want := range map[string]string{
		"_meshd._tcp.example.com.":       "<nil>",
		"exec=/bin/find key=CANARY":      "<nil>",
		"10.0.0.1":                       "<nil>",
		"_a b":                           "not a valid DNS SRV name",
		"exec= ":                         "names no program",
		"exec=/bin/find --exec=CANARY":   "a second",
		"exec=/bin/sh -c 'echo CANARY'":  "quotes are not supported",
		"provider=aws secret_key=CANARY": "exec=/usr/local/bin/discover",
	} {
		if got := fmt.Sprint(discover.Check(entry)); !strings.Contains(got, want) || strings.Contains(got, "CANARY") {
			t.Errorf("%q: got %s, want %s", entry, got, want)
		}
	}
}

func FuzzEntry(f *testing.F) {
	f.Add("exec=a b")
	f.Add("exec=\t")
	f.Add("_a.b")
	f.Fuzz(func(t *testing.T, entry string) {
		entries := []string{entry}
		if static := len(discover.Static(entries)) == 1; static && (discover.New(entries, nil) != nil || discover.Redact(entries)[0] != entry) {
			t.Errorf("%q is both static and dynamic", entry)
		}
	})
}

// TestProgram runs scripts as arguments of sh, because executing a file that was just written can fail with ETXTBSY.
func TestProgram(t *testing.T) {
	t.Parallel()
	for _, row := range []struct {
		script string
		known  []string
		want   string
	}{
		{`printf '10.0.0.2\t"10.0.0.1"\nfd00::1 10.0.0.1 0.0.0.0'`, nil, "[10.0.0.1:7400 10.0.0.2:7400 [fd00::1]:7400] []"},
		{"echo 10.0.0.1", []string{"old:8400"}, "[10.0.0.1:8400] []"},
		{"echo access denied >&2; exit 3", nil, "[] [exec=/bin/sh: executable failed with exit code 3: access denied]"},
		{"echo None", nil, "[] [exec=/bin/sh: executable returned invalid IP address: None]"},
		{"true", nil, "[] [exec=/bin/sh: executable returned no output to stdout]"},
	} {
		path := filepath.Join(t.TempDir(), "find")
		check.NoError(t, os.WriteFile(path, []byte(row.script), 0o600))
		f := discover.New([]string{"static", "exec=/bin/sh " + path + " CANARY"}, nil)
		problems := f.Refresh(t.Context(), row.known, 7400)
		if got := fmt.Sprint(f.Addresses(), problems); got != row.want {
			t.Errorf("%s: got %s, want %s", row.script, got, row.want)
		}
	}
}

func TestProgramBacksOffAndKeepsItsAddresses(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "find")
	check.NoError(t, os.WriteFile(path, []byte(`printf x >> "$0.runs"; [ "$(cat "$0.runs")" = x ] && echo 10.0.0.1`), 0o600))
	synctest.Test(t, func(t *testing.T) {
		f := discover.New([]string{"exec=/bin/sh " + path}, nil)
		var problems []string
		for range 300 {
			problems = f.Refresh(t.Context(), nil, 7400)
			<-time.After(time.Second)
		}
		if runs := len(check.Must(os.ReadFile(path + ".runs"))); runs < 5 || runs > 14 || len(problems) != 1 || len(f.Addresses()) != 1 {
			t.Errorf("%d runs in five minutes; problems %q, addresses %q", runs, problems, f.Addresses())
		}
	})
}

func TestAHungChildDoesNotBlock(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "find")
	// The child keeps the output open until the test's directory is removed.
	check.NoError(t, os.WriteFile(path, []byte(`(touch "$0.started"; while [ -e "$0" ]; do sleep 1; done) & wait`), 0o600))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var returned atomic.Bool
	go func() {
		discover.New([]string{"exec=/bin/sh " + path}, nil).Refresh(ctx, nil, 7400)
		returned.Store(true)
	}()
	check.Eventually(t, "the child starts", func() bool { _, err := os.Stat(path + ".started"); return err == nil })
	cancel()
	check.Eventually(t, "Refresh returns", returned.Load)
}

// TestCloudTagsRecipe runs the manual's script with a stand-in for the AWS CLI.
func TestCloudTagsRecipe(t *testing.T) {
	_, section, _ := strings.Cut(string(check.Must(os.ReadFile("../../docs/operations/cluster.md"))), "## Server discovery\n")
	_, rest, _ := strings.Cut(section, "```sh\n")
	recipe, _, _ := strings.Cut(rest, "```")
	dir := t.TempDir()
	const standIn = `#!/bin/sh
[ "$*" = 'ec2 describe-instances --filters Name=tag:meshd,Values=server Name=instance-state-name,Values=running ` +
		`--query Reservations[].Instances[].PrivateIpAddress --output text' ] && printf '10.0.0.11\t10.0.0.12\n'`
	check.NoError(t, check.WriteProgram(filepath.Join(dir, "aws"), []byte(standIn)))
	check.NoError(t, check.WriteProgram(filepath.Join(dir, "find-servers"), []byte(recipe)))
	t.Setenv("PATH", dir)
	f := discover.New([]string{"exec=" + filepath.Join(dir, "find-servers")}, nil)
	problems := f.Refresh(t.Context(), nil, 7400)
	if diff := cmp.Diff([]string{"10.0.0.11:7400", "10.0.0.12:7400"}, f.Addresses()); diff != "" {
		t.Errorf("%q\n-want +got\n%s", problems, diff)
	}
}
