//go:build integration

package sdk_test

import (
	"fmt"
	"go/types"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/exp/apidiff"
	"golang.org/x/tools/go/packages"

	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/programs"
)

const module = "github.com/meshd/meshd"

// sdkPackages lists the SDK's packages, and then the packages whose types they expose.
var sdkPackages = []string{
	"./ca/spiffe", "./catalog", "./catalog/gateway", "./cmd/meshproxy", "./intentions", "./proxy/filter", "./server/client",
	"./ca", "./catalog/peers", "./catalog/tlscert", "./catalog/traffic", "./intentions/jwt", "./proxy/flow",
}

// allowedBreaks lists the names that may differ from the latest release, each with its reason. Empty it after a release.
var allowedBreaks = map[string]string{
	"catalog.FeatureLevel": "it rises with the data model",

	"server/client.IncidentClient":         "deprecated in 0.7.0; Client has the same methods",
	"server/client.NewIncidentClient":      "deprecated in 0.7.0; Client has the same methods",
	"server/client.PathClient":             "deprecated in 0.7.0; use Client.TestPaths",
	"server/client.NewPathClient":          "deprecated in 0.7.0; use Client.TestPaths",
	"server/client.ListDanglingReferences": "deprecated in 0.7.0; use Client.DanglingReferences",

	"catalog/traffic.ServicePolicy.WithoutRules": "every supported release reads subset rules and failover rules",
	"server/client.HostUnsupported":              "every supported release can close old proxy processes",

	"catalog/peers.DatacenterLevel": "every supported release has this level",
	"catalog/peers.Status.Outdated": "every supported release can be a datacenter",
	"catalog/traffic.Key.Level":     "every supported release knows all keys",
	"catalog/traffic.MatchLevel":    "every supported release knows all conditions",

	"proxy/flow.OldProxies":       "a traffic query must not carry a command; use Client.OldProxies",
	"proxy/flow.OldProxiesDetail": "a traffic query must not carry a command; use Client.CloseOldProxies",
}

// TestSDKIsCompatibleWithLatestRelease checks that a program that was written for the latest release still compiles, and
// still reads and writes the same JSON. It needs the release's commit.
func TestSDKIsCompatibleWithLatestRelease(t *testing.T) {
	t.Parallel()

	source := t.TempDir()
	check.NoError(t, programs.Latest().Extract(source))

	released, current := loadSDK(t, source), loadSDK(t, check.Must(programs.Root()))

	breaks := changedTags(released, current)
	for _, change := range apidiff.ModuleChanges(released, current).Changes {
		if !change.Compatible {
			breaks = append(breaks, strings.TrimPrefix(change.Message, "./"))
		}
	}

	var broken []string

	for _, message := range breaks {
		name, _, _ := strings.Cut(message, ": ")
		broken = append(broken, name)

		if allowedBreaks[name] == "" {
			t.Errorf("%s; undo that, or list it in allowedBreaks and in the changelog", message)
		}
	}

	for name := range allowedBreaks {
		if !slices.Contains(broken, name) {
			t.Errorf("%s is compatible with %s: remove it from allowedBreaks", name, programs.Latest().Version)
		}
	}
}

// loadSDK returns the types of the SDK in a source tree.
func loadSDK(t *testing.T, dir string) *apidiff.Module {
	t.Helper()

	config := &packages.Config{Context: t.Context(), Dir: dir, Mode: packages.NeedName | packages.NeedTypes}
	loaded, err := packages.Load(config, sdkPackages...)
	check.NoError(t, err)

	sdk := &apidiff.Module{Path: module}

	for _, pkg := range loaded {
		if len(pkg.Errors) > 0 {
			t.Fatalf("load %s in %s: %v", pkg.ID, dir, pkg.Errors)
		}

		sdk.Packages = append(sdk.Packages, pkg.Types)
	}

	return sdk
}

// keywordTag matches the tag that only widens what a manifest accepts, and doesn't affect encoding.
var keywordTag = regexp.MustCompile(` keyword:"\w+"`)

// changedTags describes the fields whose struct tag has changed, which apidiff doesn't report.
func changedTags(released, current *apidiff.Module) (changes []string) {
	tags := fieldTags(current)

	for field, before := range fieldTags(released) {
		if after, exists := tags[field]; exists && keywordTag.ReplaceAllString(after, "") != keywordTag.ReplaceAllString(before, "") {
			changes = append(changes, fmt.Sprintf("%s: tag changed from `%s` to `%s`", field, before, after))
		}
	}

	return changes
}

// fieldTags returns the tag of each exported field of an exported struct, by a name such as "catalog.Node.Name".
func fieldTags(sdk *apidiff.Module) map[string]string {
	tags := map[string]string{}

	for _, pkg := range sdk.Packages {
		path := strings.TrimPrefix(pkg.Path(), module+"/")

		for _, name := range pkg.Scope().Names() {
			object := pkg.Scope().Lookup(name)

			fields, ok := object.Type().Underlying().(*types.Struct)
			if !ok || !object.Exported() {
				continue
			}

			for i := range fields.NumFields() {
				if field := fields.Field(i); field.Exported() {
					tags[path+"."+name+"."+field.Name()] = fields.Tag(i)
				}
			}
		}
	}

	return tags
}
