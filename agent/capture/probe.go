package capture

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"
)

// Each of these rules uses one optional feature of nft or the kernel.
const (
	cgroupProbe      = `socket cgroupv2 level 1 "."`
	hashProbe        = "jhash meta mark mod 2 seed 1 == 0"
	portRewriteProbe = "udp sport set 1"
)

// reprobeInterval is how long a feature counts as unsupported. nftables can be upgraded while the agent runs.
const reprobeInterval = time.Minute

// support caches the result of a probe.
type support struct {
	lacking  error // why the host doesn't have the feature
	probed   time.Time
	retrying bool // whether the last attempt failed transiently
}

// lacks returns why the host doesn't have a feature, or nil. A transient failure of the probe leaves the cached result as it was.
func (f *facts) lacks(ctx context.Context, cached *support, probe func(context.Context) error) error {
	due := cached.probed.IsZero() || cached.lacking != nil && time.Since(cached.probed) > reprobeInterval
	if !due || f.failure != nil { // one timeout per derivation is enough
		return cached.lacking
	}

	if cached.retrying {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, retryTimeout)
		defer cancel()
	}

	if err := probe(ctx); f.failed(err) {
		cached.retrying = true
	} else {
		*cached = support{lacking: err, probed: time.Now()}
	}

	return cached.lacking
}

// probeRule returns an error if the calling thread's network rejects a rule although it accepts a trivial one, or if nft fails
// transiently. sets declares the sets that the rule uses. It changes nothing.
func probeRule(ctx context.Context, sets, rule string) error {
	check := func(sets, rule string) error {
		_, err := nft(ctx, "table inet meshd_probe {\n"+sets+"\nchain probe {\n"+rule+"\n}\n}\n", "--check")
		return err
	}

	if err := check(sets, rule); err == nil || IsTransient(err) {
		return err
	}

	switch err := check("", "accept"); {
	case err == nil:
		return check(sets, rule) // a kernel module that failed to load once looks like a missing one
	case IsTransient(err):
		return err
	default:
		return nil // an unprivileged preview can't check any rule
	}
}

// lacksFeature reports whether the calling thread's network is known not to support a rule.
func lacksFeature(ctx context.Context, rule string) bool {
	err := probeRule(ctx, "", rule)
	return err != nil && !IsTransient(err)
}

// probeOwnerFlag returns an error unless the kernel and every installed nft support owned tables. The host's firewall may use
// another nft than the agent does. One that doesn't know the flag lists it with invalid syntax, so its saved ruleset wouldn't load.
func probeOwnerFlag(ctx context.Context) error {
	for _, path := range installedNfts() {
		_, err := runNft(ctx, path, "add table inet meshd_probe { flags owner; }\n", "--check")
		if IsTransient(err) {
			return err
		}
		if err != nil {
			return fmt.Errorf("the kernel or %s does not support the table flag \"owner\" (Linux 5.13 and nftables 1.0.2 do): %w", path, err)
		}
	}

	return nil
}

// installedNfts returns the distinct nft programs in PATH, and in the directories where distributions install it.
func installedNfts() (paths []string) {
	for _, dir := range append(filepath.SplitList(os.Getenv("PATH")), "/usr/sbin", "/sbin") {
		resolved, err := filepath.EvalSymlinks(dir)
		if err != nil || !filepath.IsAbs(dir) {
			continue
		}

		path, err := exec.LookPath(filepath.Join(resolved, "nft"))
		if err == nil && !slices.Contains(paths, path) {
			paths = append(paths, path)
		}
	}

	return paths
}
