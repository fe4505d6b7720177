package docs

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Programs are the built programs of the module, and the targets of its
// Makefile: what documentation tells people to type.
type Programs struct {
	Dir     string   // holds the binaries
	Targets []string // of the Makefile
}

var makeTarget = regexp.MustCompile(`(?m)^([a-z0-9-]+):(?:[^=]|$)`)

// MakeTargets returns the targets that a Makefile spells out.
func MakeTargets(makefile string) []string {
	var targets []string
	for _, m := range makeTarget.FindAllStringSubmatch(makefile, -1) {
		targets = append(targets, m[1])
	}
	return targets
}

// Check reports whether a command, if it is one of ours, would be understood:
// the subcommand exists and takes the flags. It runs the program with its
// help flag, so nothing is done. Commands of others pass.
func (p Programs) Check(ctx context.Context, command []string) error {
	switch name := filepath.Base(command[0]); name {
	case "make":
		for _, arg := range command[1:] {
			if !strings.HasPrefix(arg, "-") && !strings.Contains(arg, "=") && !slices.Contains(p.Targets, arg) {
				return fmt.Errorf("make %s: the Makefile has no such target", arg)
			}
		}
		return nil
	case "meshctl", "meshd":
		return p.checkCobra(ctx, name, command[1:])
	case "mesh-proxy":
		return p.checkFlags(ctx, name, command[1:])
	default:
		return nil
	}
}

// checkCobra asks for the help of a subcommand with the flags given: cobra
// parses them first, so an unknown one is an error. It does not refuse an
// unknown subcommand of a subcommand, but prints the help of the parent,
// which is told by its usage line.
func (p Programs) checkCobra(ctx context.Context, name string, args []string) error {
	asked := slices.Clone(args)
	if i := slices.Index(asked, "--"); i >= 0 {
		asked = asked[:i]
	}
	out, err := p.output(ctx, name, append(asked, "--help"))
	if err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, firstLine(out))
	}
	_, usage, ok := strings.Cut(out, "Usage:\n")
	if !ok {
		return fmt.Errorf("%s %s: its help has no usage", name, strings.Join(args, " "))
	}
	synopsis, _, _ := strings.Cut(usage, "\n\n")
	words := strings.Fields(firstLine(strings.TrimSpace(synopsis)))[1:]
	depth := 0
	for depth < min(len(words), len(args)) && words[depth] == args[depth] {
		depth++
	}
	// A group may run by itself, but what takes arguments names them here.
	arguments := slices.ContainsFunc(words[depth:], func(w string) bool { return w != "[flags]" && w != "[command]" })
	if strings.Contains(synopsis, "[command]") && !arguments && depth < len(args) && !strings.HasPrefix(args[depth], "-") {
		return fmt.Errorf("%s %s: there is no subcommand %q", name, strings.Join(args, " "), args[depth])
	}
	return nil
}

// checkFlags does the same for a program that uses package flag.
func (p Programs) checkFlags(ctx context.Context, name string, args []string) error {
	out, err := p.output(ctx, name, append(slices.Clone(args), "-h"))
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		return fmt.Errorf("%s %s: %w", name, strings.Join(args, " "), err)
	}
	if !strings.HasPrefix(out, "Usage") {
		return fmt.Errorf("%s %s: %s", name, strings.Join(args, " "), firstLine(out))
	}
	return nil
}

func (p Programs) output(ctx context.Context, name string, args []string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	out, err := exec.CommandContext(ctx, filepath.Join(p.Dir, name), args...).CombinedOutput()
	return string(out), err
}

func firstLine(s string) string {
	line, _, _ := strings.Cut(s, "\n")
	return line
}
