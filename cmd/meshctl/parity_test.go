package main_test

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/meshd/meshd/internal/intercept"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/tests/testutil/check"
)

var (
	warningLine = regexp.MustCompile(`(?m)^warning: .*$`)
	changeLine  = regexp.MustCompile(`(?m): ([a-z ]+) \(dry run\)$`)
)

// both runs meshctl with --dry-run and then without it: both CODE OUTCOME ARGS...
//
// The dry run must change nothing, and the two runs must have the same exit code and warnings. OUTCOME is one of:
//
//	changes    the dry run reports a change, and the command changes the mesh or a file
//	acts       the dry run reports a change that this test can't observe
//	unchanged  the dry run reports no change, and the command makes none
//	refused    both fail with the same message
//	fails      both fail, but the message comes from the operating system in only one of them
func both(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 3 {
		ts.Fatalf("usage: both CODE OUTCOME ARGS...")
	}

	outcome, command := args[1], append([]string{args[0], "meshctl"}, args[2:]...)
	same := func(problem string, want, got any) {
		if diff := cmp.Diff(want, got); diff != "" {
			ts.Fatalf("%s:\n%s", problem, diff)
		}
	}

	endOfFlags := slices.Index(append(slices.Clone(command), "--"), "--")
	before := dumpEverything(ts)

	exits(ts, false, slices.Insert(slices.Clone(command), endOfFlags, "--dry-run"))
	same("the dry run changed something", before, dumpEverything(ts))

	dryErrors := ts.ReadFile("stderr")
	predicted := slices.ContainsFunc(changeLine.FindAllStringSubmatch(ts.ReadFile("stdout"), -1), func(match []string) bool {
		return match[1] != client.ChangeUnchanged
	})

	same("whether the dry run reports a change", outcome == "changes" || outcome == "acts", predicted)
	same("whether the route lacks a dry run", false, strings.Contains(dryErrors, intercept.ErrNoDryRun.Error()))

	exits(ts, false, command)
	same("the warnings differ (-dry +real)", warningLine.FindAllString(dryErrors, -1), warningLine.FindAllString(ts.ReadFile("stderr"), -1))
	same("whether the command changed something", outcome == "changes", !slices.Equal(before, dumpEverything(ts)))

	if outcome == "refused" {
		same("the errors differ (-dry +real)", dryErrors, ts.ReadFile("stderr"))
	}
}

// dumpEverything describes the server's state and the script's files, except for what changes in the background.
func dumpEverything(ts *testscript.TestScript) []string {
	ctx := context.Background()
	api := check.Must(client.New(client.Config{Address: ts.Getenv("MESH_ADDR")}))

	parts := []any{
		check.Must(api.Tokens(ctx)).Tokens, check.Must(api.JoinTokens(ctx, "")).Tokens, check.Must(api.ClusterKeys(ctx)).Active,
		check.Must(api.Silences(ctx)).Silences,
	}
	if rotation := check.Must(api.CAStatus(ctx)).Rotation; rotation != nil {
		parts = append(parts, rotation.Aborted)
	}
	for _, alert := range check.Must(api.Alerts(ctx)).Alerts {
		if alert.Acknowledged != nil {
			parts = append(parts, alert.ID)
		}
	}

	lines := append(dumpResources(ts), string(check.Must(json.Marshal(parts))))

	ts.Check(filepath.WalkDir(ts.MkAbs("."), func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() && entry.Name() != "server.log" {
			lines = append(lines, fmt.Sprintf("%s %x", path, sha256.Sum256(check.Must(os.ReadFile(path)))))
		}

		return err
	}))

	return lines
}
