package adopt

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/cmd/meshctl/cli"
	"github.com/meshd/meshd/internal/abbrev"
	"github.com/meshd/meshd/internal/terminal"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/directcall"
)

// maxListed is how many items a summary names. Changes that need approval are never summarized.
const maxListed = 8

// maxReplyBytes bounds all replies to prompts together, because standard input may never send a newline.
const maxReplyBytes = 1 << 20

// printer writes the text for the operator. With a structured output format, that goes to standard error.
type printer struct {
	app     *cli.App
	out     io.Writer
	in      *bufio.Reader
	started bool
}

func newPrinter(app *cli.App) *printer {
	p := &printer{app: app, out: app.Err, in: bufio.NewReader(io.LimitReader(app.In, maxReplyBytes))}
	if app.Human() {
		p.out = app.Out
	}

	return p
}

// line ignores errors, so that a lost terminal doesn't keep a step from being watched.
func (p *printer) line(format string, args ...any) {
	p.started = true
	_, _ = fmt.Fprintln(p.out, terminal.Sprintf(format, args...))
}

func (p *printer) heading(format string, args ...any) {
	if p.started {
		p.line("")
	}

	p.line(format, args...)
}

func (p *printer) good(format string, args ...any) { p.marked(cli.Good, "✓", format, args...) }

func (p *printer) warn(format string, args ...any) { p.marked(cli.Caution, "!", format, args...) }

func (p *printer) noEvidence(format string, args ...any) { p.marked(cli.Caution, "?", format, args...) }

func (p *printer) bad(format string, args ...any) { p.marked(cli.Bad, "✗", format, args...) }

func (p *printer) marked(color cli.Color, mark, format string, args ...any) {
	p.line(" %s %s", p.app.Paint(color, mark), fmt.Sprintf(format, args...))
}

// ask returns the operator's answer in lowercase. It is empty at the end of the input.
func (p *printer) ask(ctx context.Context, question string) (string, error) {
	_, _ = fmt.Fprint(p.app.Err, question, " [y/N] ")

	answers := make(chan string, 1)
	go func() {
		answer, _ := p.in.ReadString('\n')
		answers <- answer
	}()

	var answer string

	select {
	case answer = <-answers:
	case <-ctx.Done():
	}

	if !strings.HasSuffix(answer, "\n") {
		p.app.Note("")
	}

	return strings.ToLower(strings.TrimSpace(answer)), ctx.Err()
}

func (p *printer) preview(s *step) {
	service := s.Service.Short()

	switch {
	case s.From == "" || s.backward():
		if p.app.DryRun || len(s.Regains) > 0 {
			p.line("%s: %s → %s", service, stageName(s.From), stageName(s.To))
		}
	case s.From == s.To:
		p.heading("%s: update at %s (%s)", service, s.To, observedFor(s.Observed))
	default:
		p.heading("%s: %s → %s (%s)", service, s.From, s.To, observedFor(s.Observed))
	}

	for _, address := range s.Addresses {
		p.line(" + address    %s on %s", address.Address, address.Node)
	}

	for _, intention := range s.Intentions {
		var processes []string
		for _, call := range s.calls {
			if call.Source.Service.Short() == intention.Source {
				processes = append(processes, directcall.Process(call.Source))
			}
		}

		p.line(" + intention  allow %s → %s (%s)", intention.Source, service, summarize(processes))
	}

	for _, call := range s.Replaced {
		p.line(" - caller     %s as %s → %s, %s: replaced by %s", directcall.Caller(call), call.Source.User, call.To, directcall.Activity(call), call.ReplacedBy)
	}
	if len(s.Replaced) > 0 {
		p.warn("Any cron job that still makes these calls will be refused")
	}

	for _, regained := range s.Regains {
		p.warn("Regains access: %s, denied now because %s", regained.Caller, regained.Reason)
	}

	p.dialed(s)
	p.floating(s)

	for _, warning := range s.Warnings {
		p.warn("%s", warning)
	}

	p.refusedUsers(s)
	p.notices(s)
	p.blockers(s)
	if s.From == "" || s.backward() || s.From == s.To && s.changesFloating() && !s.tightens() {
		return
	}

	var direct []string
	for _, call := range s.calls {
		if call.after == directcall.Direct {
			direct = append(direct, directcall.Caller(call.DirectCall))
		}
	}
	if len(direct) > 0 {
		p.warn("Staying outside the mesh: %s", summarize(direct))
	}

	switch {
	case len(s.Breaks)+len(s.Unknown) > 0:
	case len(s.calls) == 0:
		p.noEvidence("No direct caller was observed, so there is no path to test")
	default:
		p.line("   The new rules cut off no observed caller")
	}
}

func (p *printer) notices(s *step) {
	for _, notice := range s.Notices {
		p.warn("%s", notice)
	}
}

func (p *printer) blockers(s *step) {
	outside := map[string][]string{}

	for _, call := range s.Breaks {
		if call.Source.Node == "" {
			outside[call.To.String()] = append(outside[call.To.String()], directcall.Caller(call.DirectCall))
			continue
		}

		p.bad("Would break %s → %s, %s: %s", directcall.Caller(call.DirectCall), call.To, directcall.Activity(call.DirectCall), call.Reason)
	}

	for _, address := range slices.Sorted(maps.Keys(outside)) {
		p.bad("Would break clients of %s outside the mesh: %s", address, summarize(outside[address]))
	}

	for _, gap := range sortedSet(s.Unknown) {
		p.bad("Unknown: %s", gap)
	}
}

func (p *printer) openConnections(calls []plannedCall) {
	for _, call := range calls {
		p.warn("%s has %s open to %s; if that is a pool, reload or restart %s",
			call.Source.Service.Short(), count(call.Open, "direct connection"), call.To, directcall.Process(call.Source))
	}
}

func stageName(stage catalog.Stage) string {
	if stage == "" {
		return "not adopted"
	}

	return string(stage)
}

func observedFor(duration catalog.Duration) string { return "observed for " + duration.String() }

func count[N int | uint64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}

	return fmt.Sprintf("%d %ss", n, noun)
}

// summarize returns a sorted, comma-separated list of bounded length.
func summarize(items []string) string {
	return cmp.Or(abbrev.List(sortedSet(items), maxListed), "none")
}

func portNumbers(ports []client.DiscoveredPort) (numbers []string) {
	for _, port := range ports {
		numbers = append(numbers, strconv.Itoa(int(port.Port)))
	}

	return numbers
}
