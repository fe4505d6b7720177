package main

import (
	"strings"
	"testing"

	"github.com/meshd/meshd/cmd/internal/cobraflag"
	"github.com/meshd/meshd/cmd/internal/cobraflag/flagtest"
)

func TestRepeatedFlagsAreKeptOrReported(t *testing.T) {
	t.Parallel()
	flagtest.CheckRepeats(t, newTree())
}

func TestHarmlessRepeatsAreAccepted(t *testing.T) {
	t.Parallel()

	for _, line := range []string{
		"token join --node a --node a",
		"-n a token join -n b",
		"run --service a curl --service b",
		"token join --node a -- --node b",
		"token join --node a --node b --unknown",
	} {
		if err := cobraflag.RejectRepeats(newTree(), strings.Fields(line)); err != nil {
			t.Errorf("%s: %v", line, err)
		}
	}
}
