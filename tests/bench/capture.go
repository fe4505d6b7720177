package main

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/tests/bench/harness"
)

// sampleCaptured deploys a mesh for each contender. That is slow, so it adds several samples to the result.
func (b *bench) sampleCaptured(ctx context.Context, contenders []contender, result *rowResult) (err error) {
	dir, err := os.MkdirTemp(b.dir, "")
	if err != nil {
		return err
	}

	var deployments []*deployment
	defer func() { err = errors.Join(err, inParallel(deployments, (*deployment).close), os.RemoveAll(dir)) }()
	for _, c := range contenders {
		if err := b.linkBuild(c.name, filepath.Join(dir, c.name)); err != nil {
			return blame(c.name, err)
		}
		d := &deployment{name: c.name, services: result.row.adopted, captured: c.name != uncapturedName}
		deployments = append(deployments, d)
	}

	_, ends := b.options.setting.cpus()
	err = inParallel(deployments, func(d *deployment) error {
		if err := d.start(ctx, b.options, filepath.Join(dir, d.name)); err != nil {
			return err
		}
		for _, p := range d.daemons.processes {
			if err := harness.Pin(p.PID(), ends); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}

	samples := minSamples
	if b.options.smoke {
		samples = 1
	}
	for range samples {
		f, err := b.restartDeployments(ctx, deployments)
		if err != nil {
			return err
		}
		if err := asClient(ends, func() error { return b.sample(ctx, f, contenders, result) }); err != nil {
			return err
		}
	}
	return nil
}

// restartDeployments restarts all proxies, and returns a field that lists the lanes and processes but owns nothing.
func (b *bench) restartDeployments(ctx context.Context, deployments []*deployment) (*field, error) {
	err := inParallel(deployments, func(d *deployment) error {
		if err := d.restartProxies(ctx, b.options.setting); err != nil {
			return err
		}
		return d.await(ctx, d.lane().address)
	})

	f := new(field)
	for _, d := range deployments {
		f.lanes = append(f.lanes, d.lane())
		f.processes = slices.Concat(f.processes, d.daemons.processes, d.proxies.processes)
	}
	return f, err
}

// linkBuild gives a contender its own copy of mesh-proxy, and links to the same build's other programs.
func (b *bench) linkBuild(name, dir string) error {
	from := cmp.Or(b.options.builds()[name], &b.options.mesh)
	err := errors.Join(os.Mkdir(dir, 0o700), copyProgram(from.proxy, filepath.Join(dir, meshName)))

	for _, program := range []string{"meshd", "meshctl"} {
		path := filepath.Join(filepath.Dir(from.proxy), program)
		_, missing := os.Stat(path)
		err = errors.Join(err, missing, os.Symlink(path, filepath.Join(dir, program)))
	}
	return err
}

func inParallel(deployments []*deployment, do func(*deployment) error) error {
	var group errgroup.Group
	for _, d := range deployments {
		group.Go(func() error { return blame(d.name, do(d)) })
	}
	return group.Wait()
}
