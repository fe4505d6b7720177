package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/meshd/meshd/tests/bench/load"
)

// maxSettleTurns limits the warm-up of a contender that never stops opening links.
const maxSettleTurns = 12

// steady reports whether the workload should run on links that already exist.
func (w workload) steady() bool { return w.prime+w.warmup > 0 && !w.job.Reconnect }

// fillPools grows a lane's connection pools until a turn needs no new link. See workload.prime.
func (w workload) fillPools(ctx context.Context, l lane, c client) error {
	if w.prime == 0 || len(l.parts) == 0 {
		return nil
	}

	// A download changes which kind of link mesh-proxy uses, so it must come first.
	if w.job.Downloads > 0 {
		if err := c.Run(w.job.Lead + 1); err != nil {
			return err
		}
	}

	bursts := w
	bursts.job = load.Job{Path: load.SmallPath, Length: load.SmallLength, Connections: w.prime}
	primer, err := bursts.open(ctx, l)
	if err != nil {
		return err
	}
	if err := errors.Join(primer.Run(4*w.prime), primer.Close()); err != nil {
		return err
	}

	for range maxSettleTurns {
		opened, err := linksOpened([]lane{l}, func() error { return c.Run(w.requests) })
		if err != nil || opened[0] == 0 {
			return err
		}
	}

	return nil
}

// linksOpened runs work, and returns how many new sockets each lane's first proxy has afterward.
// If the client keeps its connections, each of them is a link that took a TLS handshake.
// Unlike a scrape, this costs the proxies nothing, but it misses a link that has already closed again.
func linksOpened(lanes []lane, work func() error) ([]int, error) {
	before, err := callerSockets(lanes)
	if err != nil {
		return nil, err
	}
	if err := work(); err != nil {
		return nil, err
	}
	after, err := callerSockets(lanes)
	if err != nil {
		return nil, err
	}

	opened := make([]int, len(lanes))
	for socket, owner := range after {
		if _, existed := before[socket]; !existed {
			opened[owner]++
		}
	}

	return opened, nil
}

// callerSockets maps the sockets of each lane's first proxy to the lane's index.
func callerSockets(lanes []lane) (map[string]int, error) {
	owners := map[string]int{}
	for i, l := range lanes {
		if len(l.parts) == 0 {
			continue
		}

		for _, pid := range l.parts[0].pids {
			descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid)) // the pattern is valid
			for _, descriptor := range descriptors {
				target, err := os.Readlink(descriptor)
				if err != nil && !errors.Is(err, fs.ErrNotExist) {
					return nil, blame(l.name, fmt.Errorf("list the sockets of %s: %w", l.name, err))
				}
				if strings.HasPrefix(target, "socket:") {
					owners[target] = i
				}
			}
		}
	}

	return owners, nil
}
