// Progress runs go test, prints each package's result as soon as that package finishes, and ends with a count. On its own, go test
// prints results in the order of its arguments, so one slow package hides all of the later ones.
//
//	go run ./tests/testutil/progress [GO TEST ARGUMENTS]
package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"time"
)

func main() {
	if err := run(os.Stdout, os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "go test:", err)
		os.Exit(1) //nolint:forbidigo // this is main
	}
}

// run returns an error if go test fails, whatever its events said.
func run(out io.Writer, args []string) error {
	started := time.Now()

	cmd := exec.Command("go", append([]string{"test", "-json"}, args...)...)
	cmd.Stderr = os.Stderr

	events, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}

	if err := cmd.Start(); err != nil {
		return err
	}

	results := newReport(out)
	readErr := results.read(events)
	testErr := cmd.Wait()
	results.summarize(time.Since(started))

	return errors.Join(readErr, testErr)
}
