// Command terraform-provider-mesh is the Terraform provider for meshd. Terraform runs it as a plugin.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/providerserver"

	"github.com/meshd/meshd/cmd/internal/release"
	"github.com/meshd/meshd/cmd/internal/repeatflag"
	"github.com/meshd/meshd/terraform"
)

// version is set at build time. If it's empty, release.Version provides a fallback.
var version string

// gcPercent trades a few megabytes for speed, since the process lives for only one command.
const gcPercent = 400

func main() {
	attach := flag.Bool("debug", false, "run in debug mode and print the settings that Terraform needs to attach to this process")
	shown := flag.Bool("version", false, "print the version")
	flag.Parse()
	for _, warning := range repeatflag.Warnings(flag.CommandLine, os.Args[1:]) {
		fmt.Fprintln(os.Stderr, warning)
	}
	if *shown {
		fmt.Println("terraform-provider-mesh", release.Version(version))
		return
	}
	quiet()
	debug.SetGCPercent(gcPercent)
	serve := providerserver.ServeOpts{Address: terraform.Address, Debug: *attach}
	err := providerserver.Serve(context.Background(), func() provider.Provider { return terraform.New(release.Version(version)) }, serve)
	if err != nil {
		fmt.Fprintln(os.Stderr, "terraform-provider-mesh:", err)
		os.Exit(1)
	}
}

// quiet disables library logging unless the user enabled logs. Otherwise, a large plan spends a third of its time on lines that
// Terraform discards.
func quiet() {
	if !slices.ContainsFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "TF_LOG") }) {
		_ = os.Setenv("TF_LOG_SDK", "OFF") // can't fail: the name and value are valid
	}
}
