package main

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/tests/testutil/programs"
)

// build builds the contenders into dir.
func (g *guard) build(ctx context.Context, dir string) error {
	root, err := programs.Root()
	if err != nil {
		return err
	}
	release, err := findRelease(ctx, g.base)
	if err != nil {
		return err
	}
	g.base = release.Commit
	fmt.Fprintf(os.Stderr, "bench guard: building %.12s and the checkout\n", g.base)
	old, current := filepath.Join(dir, "base", meshName), filepath.Join(dir, meshName)
	g.contenders = []contender{
		baseline:  meshContender("baseline", old, twoEndpoints),
		control:   meshContender(controlName, old, twoEndpoints),
		candidate: meshContender("checkout", current, twoEndpoints),
	}
	if err := buildBaseline(ctx, release, old); err != nil {
		return err
	}
	if g.plant > 0 {
		return buildPlanted(ctx, root, current, g.plant/100)
	}
	return programs.Install(dir, programs.MeshProxy)
}

// buildBaseline builds a commit's mesh-proxy with the checkout's feature level, because the feed refuses the level of an old commit.
// The guard's plans use no newer feature.
func buildBaseline(ctx context.Context, release programs.Release, to string) error {
	source := filepath.Join(filepath.Dir(to), "source")
	if err := os.MkdirAll(source, 0o700); err != nil {
		return err
	}

	if err := release.Extract(source); err != nil {
		return err
	}

	kindsFile := filepath.Join(source, "catalog", "kinds.go")

	kinds, err := os.ReadFile(kindsFile)
	if err != nil {
		return err
	}

	level := fmt.Appendf(nil, "const FeatureLevel = %d", catalog.FeatureLevel)
	if err := os.WriteFile(kindsFile, regexp.MustCompile(`const FeatureLevel = \d+`).ReplaceAll(kinds, level), 0o600); err != nil {
		return err
	}

	return buildProxy(ctx, source, to)
}

// buildProxy builds the mesh-proxy of a source tree, with the flags of package programs and any others.
func buildProxy(ctx context.Context, source, to string, flags ...string) error {
	args := slices.Concat([]string{"build", "-buildvcs=false", "-ldflags", "-s -w", "-o", to}, flags, []string{"./" + programs.MeshProxy})

	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir = source
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build mesh-proxy in %s: %w\n%s", source, err, out)
	}

	return nil
}

// The slowdown goes into a function that both proxies call for every request, in both protocols.
const (
	plantFile     = "proxy/l7/normalize.go"
	plantFunction = "\nfunc (ex *Exchange) Normalize("
)

//go:embed testdata/slowdown.go.txt
var slowdownSource string

// plantOverlay writes a build overlay into dir that slows mesh-proxy down by a share of its CPU time, and returns its path.
func plantOverlay(root, dir string, share float64) (string, error) {
	original := filepath.Join(root, plantFile)
	source, err := os.ReadFile(original)
	if err != nil {
		return "", fmt.Errorf("plant the slowdown: %w", err)
	}
	before, rest, _ := bytes.Cut(source, []byte(plantFunction))
	signature, body, found := bytes.Cut(rest, []byte("{\n"))
	if !found {
		return "", fmt.Errorf("plant the slowdown: %s has no %q; update plantFunction", plantFile, plantFunction)
	}
	changed, added, overlay := filepath.Join(dir, "changed.go"), filepath.Join(dir, "added.go"), filepath.Join(dir, "overlay.json")
	index, err := json.Marshal(map[string]map[string]string{
		"Replace": {original: changed, filepath.Join(filepath.Dir(original), "planted_slowdown.go"): added},
	})
	return overlay, errors.Join(err,
		os.WriteFile(changed, fmt.Appendf(nil, "%s%s%s{\nslowDown(%g)\n%s", before, plantFunction, signature, share, body), 0o600),
		os.WriteFile(added, []byte(slowdownSource), 0o600),
		os.WriteFile(overlay, index, 0o600),
	)
}

// buildPlanted builds the checkout's mesh-proxy with a slowdown.
func buildPlanted(ctx context.Context, root, to string, share float64) error {
	overlay, err := plantOverlay(root, filepath.Dir(to), share)
	if err != nil {
		return err
	}
	return buildProxy(ctx, root, to, "-overlay", overlay)
}
