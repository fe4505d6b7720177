// Package gatewaycert brings the certificates of a host's gateways to its proxy, from files and from the servers, and tells the servers
// what the proxy serves. A certificate stays, on disk too, until there is a good one to replace it or its gateway no longer names it.
package gatewaycert

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/meshd/meshd/agent/statedir"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/tlscert"
	"github.com/meshd/meshd/internal/changes"
	"github.com/meshd/meshd/server/meshpb"
)

const (
	stateFile = "gateway-certificates"
	// interval is how often files are looked at, and what has failed is tried again. Polling sees what inotify misses: the
	// targets of links, and mounts.
	interval = time.Second
)

// Proxy is the feed of the host's proxy.
type Proxy interface {
	SetCertificates(proxyID string, bundles []tlscert.Bundle)
	ServesCertificates(proxyID string) bool
	Changed() <-chan struct{}
}

// Config configures a Keeper. All of it is required.
type Config struct {
	Log *slog.Logger
	Dir statedir.Dir
	// Folder has the files of each gateway under NAMESPACE/GATEWAY.
	Folder  string
	Proxy   Proxy
	ProxyID string
	// Gateways returns those in the proxy's plan, and false while there is no plan.
	Gateways func() ([]catalog.Name, bool)
	// Client returns nil while there is no server, and a channel that is closed when that changes.
	Client func() (meshpb.MeshClient, <-chan struct{})
}

// Keeper does the work of the package.
type Keeper struct {
	cfg              Config
	wake, newReports changes.Signal

	mu        sync.Mutex
	delivered tlscert.Deliveries              // not yet taken into held
	reports   map[catalog.Name]tlscert.Report // replaced, never changed

	// Only update uses these.
	held       map[catalog.Name][]*certificate
	unfed      bool // held has changed since the proxy was given it
	unsaved    bool
	saveFailed bool
}

// certificate is a delivery whose Pair is the last good one.
type certificate struct {
	tlscert.Delivery

	leaf    tlscert.Leaf
	stamp   stamp  // of the files that Pair is from
	problem string // of the files as they are now
}

// New returns a keeper that does nothing until Run.
func New(cfg Config) *Keeper {
	return &Keeper{cfg: cfg, held: map[catalog.Name][]*certificate{}, delivered: tlscert.Deliveries{}}
}

// Run works until ctx ends, and returns nil. A host without a gateway asks no server, and writes nothing.
func (k *Keeper) Run(ctx context.Context) error {
	k.load(ctx)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return changes.Poll(interval, func(context.Context) { k.wake.Announce() })(ctx) })
	g.Go(func() error { return changes.Follow(k.update, k.wake.Next, k.cfg.Proxy.Changed)(ctx) })
	g.Go(func() error { return k.follow(ctx) })
	return g.Wait()
}

func (k *Keeper) load(ctx context.Context) {
	var saved tlscert.Deliveries
	data, err := k.cfg.Dir.Read(stateFile)
	if err == nil {
		err = json.Unmarshal(data, &saved)
	}
	if err == nil {
		maps.Copy(k.delivered, saved)
	} else if !errors.Is(err, fs.ErrNotExist) {
		k.cfg.Log.ErrorContext(ctx, "the saved certificates of gateways are not used; the proxy keeps its own until a server answers", slog.Any("error", err))
	}
}

func (k *Keeper) update(ctx context.Context) {
	gateways, planned := k.cfg.Gateways()
	if !planned {
		return
	}
	k.mu.Lock()
	delivered := k.delivered
	k.delivered = tlscert.Deliveries{}
	k.mu.Unlock()
	for gateway, all := range delivered {
		k.take(gateway, all)
	}
	for gateway, all := range k.held {
		if !slices.Contains(gateways, gateway) {
			delete(k.held, gateway)
			k.unfed = true
			continue
		}
		for _, c := range all {
			k.readFiles(ctx, gateway, c)
		}
	}
	if k.unfed {
		k.cfg.Proxy.SetCertificates(k.cfg.ProxyID, k.bundles())
		k.unfed, k.unsaved = false, true
	}
	if k.unsaved {
		k.save(ctx)
	}
	k.report(gateways)
}

// take keeps the pair of a name that comes without one, so that a gateway goes from files to ACME, or back, without a gap.
// Nor does an expired one replace it, which servers have after the restore of an old snapshot.
func (k *Keeper) take(gateway catalog.Name, all []tlscert.Delivery) {
	before, next := k.held[gateway], make([]*certificate, len(all))
	for i, d := range all {
		c := &certificate{Delivery: d}
		if d.Pair != nil {
			c.leaf = tlscert.Describe(d.Pair.Chain)
		}
		at := slices.IndexFunc(before, func(old *certificate) bool { return old.Spec.Name == d.Spec.Name })
		if at >= 0 && time.Now().After(c.leaf.NotAfter) && before[at].leaf.NotAfter.After(c.leaf.NotAfter) {
			c.Pair, c.leaf = before[at].Pair, before[at].leaf
		}
		next[i] = c
	}
	k.held[gateway], k.unfed = next, true
}

func (k *Keeper) readFiles(ctx context.Context, gateway catalog.Name, c *certificate) {
	if c.Spec.ACME != nil {
		return
	}
	folder := filepath.Join(k.cfg.Folder, gateway.Namespace, gateway.Name)
	now := stampOf(folder, c.Spec)
	if now == c.stamp && now != (stamp{}) && c.problem == "" {
		return
	}
	log := k.cfg.Log.With(slog.String("gateway", gateway.String()), slog.String("certificate", c.Spec.Name))
	pair, err := readPair(folder, c.Spec, time.Now())
	if err != nil {
		if err.Error() != c.problem {
			log.WarnContext(ctx, "the files of a certificate are not used", slog.Any("error", err), slog.Bool("last_good_stays", c.Pair != nil))
		}
		c.problem = err.Error()
		return
	}
	leaf := tlscert.Describe(pair.Chain)
	if leaf.Serial != c.leaf.Serial {
		log.InfoContext(ctx, "a certificate was read", slog.String("serial", leaf.Serial), slog.Time("not_after", leaf.NotAfter))
	}
	c.Pair, c.leaf, c.stamp, c.problem, k.unfed = pair, leaf, now, "", true
}

func (k *Keeper) bundles() (all []tlscert.Bundle) {
	for _, gateway := range slices.SortedFunc(maps.Keys(k.held), catalog.Name.Compare) {
		b := tlscert.Bundle{Gateway: gateway}
		for _, c := range k.held[gateway] {
			if b.Challenges = append(b.Challenges, c.Challenges...); c.Pair != nil {
				pair := *c.Pair
				pair.Default = c.Spec.Default
				b.Pairs = append(b.Pairs, pair)
			}
		}
		all = append(all, b)
	}
	return all
}

func (k *Keeper) save(ctx context.Context) {
	data, err := json.Marshal(k.held)
	if err == nil {
		err = k.cfg.Dir.Write(stateFile, data)
	}
	if err != nil && !k.saveFailed {
		k.cfg.Log.ErrorContext(ctx, "certificates of gateways are in use but not on disk", slog.Any("error", err))
	}
	k.unsaved, k.saveFailed = err != nil, err != nil
}

// report says only what the proxy has confirmed: on this word, the leader tells an issuer to come.
func (k *Keeper) report(gateways []catalog.Name) {
	confirmed := k.cfg.Proxy.ServesCertificates(k.cfg.ProxyID)
	k.mu.Lock()
	defer k.mu.Unlock()
	reports := map[catalog.Name]tlscert.Report{}
	for _, gateway := range gateways {
		all, known := k.held[gateway]
		if !known || !confirmed {
			reports[gateway] = k.reports[gateway]
			continue
		}
		reports[gateway] = tlscert.Report{}
		for _, c := range all {
			served := tlscert.Served{Leaf: c.leaf, Error: c.problem}
			if len(c.Challenges) > 0 {
				served.Challenges = tlscert.Hash(c.Challenges)
			}
			reports[gateway][c.Spec.Name] = served
		}
	}
	if tlscert.Hash(reports) != tlscert.Hash(k.reports) {
		k.reports = reports
		k.newReports.Announce()
	}
}
