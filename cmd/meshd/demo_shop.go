//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/catalog/manifest"
	"github.com/meshd/meshd/internal/shop"
	"github.com/meshd/meshd/server/client"
	"github.com/meshd/meshd/server/export"
)

// runShop runs the shop and its customers until ctx is done.
func (d *demo) runShop(ctx context.Context) error {
	host := shop.LocalHost()
	port, err := host.FreePort(ctx)
	if err != nil {
		return err
	}
	definitions := []byte("# The demo shop. This file is deleted when the demo stops.\n" + shop.GatewayDefinition)
	instances := make([]*shop.Instance, len(shop.Demo()))
	for i, spec := range shop.Demo() {
		if instances[i], err = host.Place(ctx, spec); err != nil {
			return err
		}
		definitions = append(definitions, instances[i].Definition()...)
	}
	if _, err := d.apply(ctx, shop.Manifest(port)+shop.DemoSplit); err != nil {
		return err
	}
	file := filepath.Join(d.services, "demo-shop.hcl")
	if err := os.WriteFile(file, definitions, 0o600); err != nil {
		return err
	}
	d.say("Starting a shop with a gateway, eight services and a stand-in for an external bank")
	g, ctx := errgroup.WithContext(ctx)
	for _, instance := range instances {
		g.Go(func() error { return instance.Run(ctx) })
	}
	g.Go(func() error {
		if err := d.awaitShop(ctx); err != nil {
			return err
		}
		d.say("The shop is open at http://127.0.0.1:%d/products", port)
		d.say("recommendations v2 is flaky, and its calls to cart are denied. Try: meshctl alerts · meshctl top")
		d.say("See it in the web UI: %s", d.ui)
		host.RunCustomers(ctx, port, func(error) {})
		return nil
	})
	return errors.Join(g.Wait(), os.RemoveAll(file))
}

// awaitShop waits until the shop's instances are healthy, so that its traffic history doesn't start with errors.
func (d *demo) awaitShop(ctx context.Context) error {
	const patience = 30 // seconds
	for waited := 1; ; waited++ {
		missing, err := d.unhealthyService(ctx)
		if err != nil {
			return err
		}
		if missing != "" && waited == patience {
			d.say("Still waiting for %s to become healthy. To find out why, run: meshctl check", missing)
		}
		// The last wait gives the proxy time to catch up with the server.
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(time.Second):
		}
		if missing == "" {
			return nil
		}
	}
}

// unhealthyService returns a service of the shop that has too few healthy instances, or "" if there is none.
func (d *demo) unhealthyService(ctx context.Context) (string, error) {
	list, err := d.api.List(ctx, client.KindService, client.Selection{})
	if err != nil {
		return "", err
	}
	healthy := map[string]int{}
	for _, item := range list.Items {
		var status client.ServiceStatus
		if err := json.Unmarshal(item.Status, &status); err != nil {
			return "", err
		}
		healthy[item.Name] = status.Healthy
	}
	for _, spec := range shop.Demo() {
		if healthy[spec.Service]--; healthy[spec.Service] < 0 {
			return spec.Service, nil
		}
	}
	return "", nil
}

// apply applies a manifest that is written in HCL.
func (d *demo) apply(ctx context.Context, text string) ([]client.Change, error) {
	resources, err := manifest.Load("demo.hcl", []byte(text), export.Kinds())
	if err != nil {
		return nil, err
	}
	var request client.ApplyRequest
	for _, r := range resources {
		request.Resources = append(request.Resources, client.Resource{Kind: client.Kind(r.Kind), Spec: r.JSON})
	}
	result, err := d.api.Apply(ctx, request)
	return result.Changes, err
}
