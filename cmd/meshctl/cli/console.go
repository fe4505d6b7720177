package cli

import (
	"crypto/rand"
	"io"
	"os"
	"runtime"
	"strings"
	"sync"

	"golang.org/x/term"

	"github.com/meshd/meshd/internal/system"
	"github.com/meshd/meshd/internal/terminal"
)

// console coordinates standard output and standard error, which usually share a screen with the progress line.
type console struct {
	secret        string // identifies the marks of Paint
	colored       bool   // at least one stream supports color
	strip, render *strings.Replacer

	mu       sync.Mutex // guards progress, and writes to the terminal
	progress progress
}

// Attach sets Out and Err. It enables color and progress on the streams that are terminals. Env must already be set.
// Call StopProgress before the process exits.
func (a *App) Attach(stdout, stderr io.Writer) { a.attach(stdout, stderr, terminalWidth) }

// attach takes a function that returns the width of a terminal, or 0 for any other stream.
func (a *App) attach(stdout, stderr io.Writer, width func(io.Writer) int) {
	c := &console{secret: rand.Text()}
	var strip, render []string
	for _, color := range []Color{Good, Caution, Bad, noColor} {
		strip, render = append(strip, c.mark(color), ""), append(render, c.mark(color), "\x1b["+string(color)+"m")
	}
	c.strip, c.render = strings.NewReplacer(strip...), strings.NewReplacer(render...)

	dumb := a.Env("TERM") == "dumb"
	legacy := runtime.GOOS == "windows" && a.Env("WT_SESSION") == "" && a.Env("TERM") == "" // the old console prints escapes literally
	open := func(out io.Writer) *consoleWriter {
		w := &consoleWriter{console: c, out: out, terminal: width(out) > 0}
		w.color = w.terminal && !dumb && !legacy && a.Env("NO_COLOR") == ""
		c.colored = c.colored || w.color
		return w
	}
	a.console, a.Out, a.Err = c, open(stdout), open(stderr)
	if width(stderr) > 0 && !dumb {
		c.progress = progress{out: stderr, width: func() int { return width(stderr) }}
	}
}

// ProtectOutput makes standard output private if it is a regular file. A command that prints a secret calls it before it creates one.
func (a *App) ProtectOutput() error {
	w, ok := a.Out.(*consoleWriter)
	if !ok || a.DryRun {
		return nil
	}

	return system.ProtectOutput(w.out)
}

func (c *console) mark(color Color) string { return "<" + c.secret + string(color) + ">" }

func terminalWidth(w io.Writer) int {
	f, ok := w.(*os.File)
	if !ok || !term.IsTerminal(int(f.Fd())) {
		return 0
	}
	if columns, _, err := term.GetSize(int(f.Fd())); err == nil && columns > 0 {
		return columns
	}
	return 80
}

// consoleWriter is App.Out or App.Err. It escapes control characters first, and only then turns the marks of Paint into color.
type consoleWriter struct {
	console         *console
	out             io.Writer
	terminal, color bool
}

// Write implements io.Writer.
func (w *consoleWriter) Write(p []byte) (int, error) {
	marks := w.console.strip
	if w.color {
		marks = w.console.render
	}
	text := marks.Replace(terminal.Text(string(p)))
	if w.terminal && text != "" {
		w.console.mu.Lock()
		defer w.console.mu.Unlock()
		w.console.progress.yield(text)
	} else if text != "" {
		w.console.yieldToPipe()
	}
	if _, err := io.WriteString(w.out, text); err != nil {
		return 0, err
	}
	return len(p), nil
}

// Raw implements the interface of terminal.Raw. A command that writes directly to a terminal owns the screen, so progress stops.
func (w *consoleWriter) Raw() io.Writer {
	if w.terminal {
		w.console.stopProgress()
	}
	return w.out
}
