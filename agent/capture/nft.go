package capture

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const (
	// nftTimeout bounds one run of nft, unless its context has a deadline.
	nftTimeout = 10 * time.Second
	// retryTimeout bounds all runs in the attempt after a transient failure, so that a host that is always slow gets its rules too.
	// Operations that are not retried right away get it from the start.
	retryTimeout = 2 * time.Minute
)

// Everything in this file works on the network of the calling thread.

// nft runs a script as one transaction, and returns what it printed.
func nft(ctx context.Context, script string, flags ...string) (string, error) {
	path, err := exec.LookPath("nft")
	if err != nil {
		if path, err = exec.LookPath("/usr/sbin/nft"); err != nil {
			return "", errors.New("nft command not found: install the nftables package")
		}
	}

	return runNft(ctx, path, script, flags...)
}

// runNft is nft with the program at path.
func runNft(ctx context.Context, path, script string, flags ...string) (string, error) {
	if _, bounded := ctx.Deadline(); !bounded {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, nftTimeout)
		defer cancel()
	}

	// With a pipe, nft can't distinguish EOF from a killed writer, and a partial script could delete the table.
	input, err := memoryFile(script)
	if err != nil {
		return "", fmt.Errorf("pass rules to nft: %w", err)
	}
	defer input.Close() //nolint:errcheck // it is in memory
	var complaint bytes.Buffer
	cmd := exec.CommandContext(ctx, path, append(flags, "--file", "/proc/self/fd/0")...) //nolint:gosec // fixed arguments
	cmd.Env, cmd.Stdin, cmd.Stderr = []string{"TZ=UTC", "LC_ALL=C"}, input, &complaint
	cmd.WaitDelay = time.Second // the children of a killed wrapper script may keep its output open
	out, err := cmd.Output()
	if err != nil {
		stderr := strings.Join(strings.Fields(strings.ReplaceAll(complaint.String(), "^", "")), " ")
		return "", fmt.Errorf("nft: %w", runError(ctx, err, stderr))
	}
	return string(out), nil
}

// listing returns the table without volatile state such as counters. It fails if there is no table.
func listing(ctx context.Context) (string, error) {
	return nft(ctx, "list table "+table+"\n", "--stateless", "--terse", "--numeric")
}

var counterPattern = regexp.MustCompile(`counter (\w+) \{\s*packets (\d+)`)

// counters returns the packet count of each counter in a table of the inet family.
func counters(ctx context.Context, name string) (map[string]uint64, error) {
	text, err := nft(ctx, "list counters table inet "+name+"\n")
	all := map[string]uint64{}
	for _, m := range counterPattern.FindAllStringSubmatch(text, -1) {
		all[m[1]], _ = strconv.ParseUint(m[2], 10, 64) // kernel counters are 64 bits
	}
	return all, err
}
