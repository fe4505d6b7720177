package main

import (
	"testing"

	"github.com/meshd/meshd/cmd/internal/cobraflag/flagtest"
)

func TestRepeatedFlagsAreKeptOrReported(t *testing.T) {
	t.Parallel()
	flagtest.CheckRepeats(t, rootCommand(nil))
}
