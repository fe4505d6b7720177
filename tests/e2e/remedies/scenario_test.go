package remedies_test

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/meshd/meshd/internal/shell"
	"github.com/meshd/meshd/tests/testutil/check"
	"github.com/meshd/meshd/tests/testutil/ports"
	"github.com/meshd/meshd/tests/testutil/programs"
)

var (
	binFlag   = flag.String("bin", "", "use the programs in this directory instead of building them")
	patience  = flag.Duration("patience", check.Timeout, "how long a step waits")
	keepGoing = flag.Bool("keep-going", false, "continue a scenario after a failed step")
)

func TestScenarios(t *testing.T) {
	t.Parallel()

	params := testscript.Params{Dir: "testdata"}
	if testing.Short() { // a sample, because scenarios run real processes
		params = testscript.Params{Files: []string{"testdata/calls.txtar", "testdata/intentions.txtar"}}
	}

	runScenarios(t, params)
}

// install returns the directory of the programs under test.
func install(t *testing.T) string {
	t.Helper()
	if *binFlag != "" {
		return check.Must(filepath.Abs(*binFlag))
	}
	bin := t.TempDir()
	check.NoError(t, programs.Install(bin, programs.Meshd, programs.MeshProxy, programs.Meshctl))
	return bin
}

// A scenario is the state of one script.
type scenario struct {
	*testscript.TestScript
	library  string // shell functions
	machines map[string]*machine
	apps     sync.Map // port to appBehavior
	pending  *advice
	remote   func(context.Context, string) *exec.Cmd // if set, runs shell commands on another machine
}

type scenarioKey struct{}

func runScenarios(t *testing.T, p testscript.Params, extra ...map[string]step) {
	t.Helper()
	bin, library := install(t), string(check.Must(os.ReadFile("testdata/library.sh")))

	// Scan the source now. In the first advice step, that could take so long that the problem expires.
	inventory()

	p.ContinueOnError = *keepGoing
	p.Setup = func(env *testscript.Env) error {
		sockets, err := os.MkdirTemp("", "rem") //nolint:usetesting // the path of a socket must be short
		if err != nil {
			return err
		}
		s := &scenario{library: library, machines: map[string]*machine{}}
		env.Values[scenarioKey{}] = s
		env.Defer(func() {
			if s.pending != nil {
				t.Errorf("advice was not followed through: %s", s.pending.text)
			}
			_ = os.RemoveAll(sockets)
		})
		env.Setenv("PATH", bin+":"+os.Getenv("PATH"))
		env.Setenv("HOME", env.WorkDir)
		env.Setenv("tools", check.Must(filepath.Abs("../../../bin/tools")))
		env.Setenv("sockets", sockets)
		// Never fall back to the sockets of a mesh that runs on this machine.
		env.Setenv("MESH_ADDR", "unix://"+sockets+"/s1")
		env.Setenv("agent", sockets+"/none")
		for i := range 6 {
			env.Setenv(fmt.Sprint("p", i+1), fmt.Sprint(freePort()))
		}
		return nil
	}
	all := steps()
	for _, more := range extra {
		maps.Copy(all, more)
	}
	p.Cmds = map[string]func(*testscript.TestScript, bool, []string){}
	for name, step := range all {
		p.Cmds[name] = func(ts *testscript.TestScript, negated bool, args []string) {
			s, ok := ts.Value(scenarioKey{}).(*scenario)
			if !ok || negated || len(args) < step.minArgs {
				ts.Fatalf("invalid use of %s: see README.md", name)
			}
			s.TestScript = ts
			for i := range args { // testscript doesn't expand variables in quoted text
				args[i] = variable.ReplaceAllStringFunc(args[i], func(v string) string { return ts.Getenv(v[2 : len(v)-1]) })
			}
			step.run(s, args)
		}
	}
	testscript.Run(t, p)
}

var variable = regexp.MustCompile(`\$\{\w+\}`)

type step struct {
	minArgs int
	run     func(*scenario, []string)
}

func steps() map[string]step {
	return map[string]step{
		"run": {1, (*scenario).must}, "until": {2, (*scenario).until}, "save": {3, (*scenario).save},

		"advice": {3, (*scenario).advice}, "also": {2, (*scenario).also}, "follow": {0, (*scenario).follow}, "heed": {2, (*scenario).heed},
		"fixed": {0, (*scenario).fixed}, "look": {3, (*scenario).look}, "fix": {3, (*scenario).fix},

		"server": {1, (*scenario).server}, "host": {2, (*scenario).host}, "agent": {1, (*scenario).agent}, "pair": {0, (*scenario).pair},
		"set": {2, (*scenario).set}, "start": {1, (*scenario).start}, "signal": {2, (*scenario).signal}, "spawn": {2, (*scenario).spawn},

		"app": {1, (*scenario).app}, "load": {1, (*scenario).load}, "hold": {1, (*scenario).hold},
		"files": {0, (*scenario).files}, "cert": {2, (*scenario).cert}, "jwt": {0, (*scenario).jwt}, "oidc": {0, (*scenario).oidc},
	}
}

func freePort() uint16 { return check.Must(ports.Find()).Port() }

// result is the combined output and the exit code of a command.
type result struct {
	output string
	code   int
}

// reported is true if the command did its job. Diagnostic commands exit with 3 when they find a problem.
func (r result) reported() bool { return r.code == 0 || r.code == 3 }

// execute runs a built-in client or a shell command.
func (s *scenario) execute(args []string) result {
	switch args[0] {
	case "call":
		return call(context.Background(), args[1:])
	case "dig":
		return dig(args[1:])
	case "alert":
		return s.alert(args[1])
	}
	ctx, cancel := context.WithTimeout(context.Background(), *patience)
	defer cancel()
	cmd := s.command(ctx, shellLine(args))
	output, _ := cmd.CombinedOutput()
	return result{string(output), cmd.ProcessState.ExitCode()}
}

// shellLine quotes all arguments except operators. A single argument is already a shell command.
func shellLine(args []string) string {
	if len(args) == 1 {
		return args[0]
	}
	words := slices.Clone(args)
	for i, word := range words {
		if !slices.Contains([]string{"|", "<", ">", ">>", "&&", "!"}, word) {
			words[i] = shell.Quote(word)
		}
	}
	return strings.Join(words, " ")
}

func (s *scenario) command(ctx context.Context, line string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "sh", "-c", s.library+line)
	if s.remote != nil {
		cmd = s.remote(ctx, line)
	}
	cmd.Dir = s.MkAbs(".")
	for _, name := range []string{"PATH", "HOME", "TMPDIR", "MESH_ADDR", "MESH_NAMESPACE", "TOKEN", "BROWSER", "agent", "sockets", "s1", "p5", "p6"} {
		if value := s.Getenv(name); value != "" {
			cmd.Env = append(cmd.Env, name+"="+value)
		}
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

// poll repeats a command until its result is accepted.
func (s *scenario) poll(args []string, want string, accept func(result) bool) result {
	for start := time.Now(); ; <-time.After(min(100*time.Millisecond+time.Since(start)/2, 2*time.Second)) {
		late := time.Since(start) > *patience
		r := s.execute(args)
		if accept(r) {
			return r
		}
		if late {
			s.Fatalf("want %s, got exit code %d:\n%s\n%s", want, r.code, r.output, s.logTails())
		}
	}
}

func (s *scenario) must(args []string) {
	if r := s.execute(args); r.code != 0 {
		s.Fatalf("exit code %d:\n%s", r.code, r.output)
	}
}

func (s *scenario) match(pattern string, args []string) []string {
	re := regexp.MustCompile("(?m)" + pattern)
	return re.FindStringSubmatch(s.poll(args, pattern, func(r result) bool { return re.MatchString(r.output) }).output)
}

func (s *scenario) until(args []string) { s.match(args[0], args[1:]) }

func (s *scenario) save(args []string) {
	groups := s.match(args[1], args[2:])
	s.Setenv(args[0], groups[len(groups)-1])
}

func (s *scenario) write(name string, content []byte) {
	s.Check(os.MkdirAll(filepath.Dir(s.MkAbs(name)), 0o700))
	s.Check(os.WriteFile(s.MkAbs(name), content, 0o600))
}
