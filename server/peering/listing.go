package peering

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sort"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
	"github.com/meshd/meshd/server/state"
)

const (
	// listingLease is how long a listing is served after the last data from its datacenter. It outlasts the
	// retransmission of a lost heartbeat on a slow link.
	listingLease = 1600 * time.Millisecond
	// maxListingLag is the oldest that a served listing can be. Data can keep arriving while it falls further behind, so
	// this is measured from the last ping that the datacenter has responded to. It allows for a loss in each direction.
	maxListingLag = 3 * time.Second
	// The limits of one datacenter's listing.
	maxListingInstances = 50_000
	maxListingBytes     = 32 << 20
	overflowRetry       = 5 * time.Minute
	// minHistory is how many changes are remembered for readers with a cursor, in addition to one per instance.
	minHistory = 4096
)

var errTooLarge = fmt.Errorf("it lists more than %d instances or %d MiB", maxListingInstances, maxListingBytes>>20)

// A listing holds the instances that a peer has listed over one stream. It exists only in memory, because it is never
// served without that stream. It is safe for concurrent use.
type listing struct {
	streamID string
	wire     *wire
	progress *progress

	// Only the stream's receiver uses these.
	staged         map[catalog.InstanceKey]*listingEntry // until the next commit; nil means delete
	stagedBytes    int
	stagedWithheld map[catalog.Name]bool // false means relisted

	mu       sync.Mutex
	entries  map[catalog.InstanceKey]*listingEntry
	withheld map[catalog.Name]bool // the services that the peer omits because of the limits
	history  []listingEdit         // every change after floor, oldest first
	bytes    int
	// version is 0 until the first commit. A cursor older than floor gets the whole listing.
	version, floor uint64
	overflowed     time.Time // when the listing was discarded as too large, or zero
	ranges         []string
	prefixes       []netip.Prefix
}

type listingEntry struct {
	// received is nil if the instance is invalid. served is also nil if its address isn't allowed. Both are immutable.
	received, served *peers.ListedInstance
	// rejected is an address outside the ranges, or "".
	rejected string
	size     int
}

// A listingEdit records that a commit changed what is served for an instance.
type listingEdit struct {
	key     catalog.InstanceKey
	version uint64
}

// servedInstance returns nil if there is no entry, or it isn't served.
func (e *listingEntry) servedInstance() *peers.ListedInstance {
	if e == nil {
		return nil
	}

	return e.served
}

func newListing(streamID string, w *wire, p *progress) *listing {
	l := &listing{
		streamID: streamID,
		wire:     w,
		progress: p,
		entries:  map[catalog.InstanceKey]*listingEntry{},
		withheld: map[catalog.Name]bool{},
	}
	l.resetStaged()

	return l
}

// stage buffers a change until its commit. A listing that is too large fails lookups, but doesn't affect calls.
func (l *listing) stage(key catalog.InstanceKey, value []byte) {
	var entry *listingEntry

	if value != nil {
		entry = &listingEntry{}
		entry.received, entry.size = decodeListed(key, value)
		entry.size += len(key.String())
		l.stagedBytes += entry.size
	} else {
		l.stagedBytes += len(key.String())
	}

	l.staged[key] = entry
	l.limitStaged()
}

// stageWithheld buffers the news that a service is withheld, or is no longer.
func (l *listing) stageWithheld(service catalog.Name, withheld bool) {
	l.stagedWithheld[service] = withheld
	l.limitStaged()
}

func (l *listing) limitStaged() {
	if l.stagedBytes > 2*maxListingBytes || len(l.staged) > 2*maxListingInstances || len(l.stagedWithheld) > 2*peers.MaxServices {
		l.resetStaged()
		l.mu.Lock()
		defer l.mu.Unlock()
		l.overflow()
	}
}

func (l *listing) resetStaged() {
	l.staged, l.stagedBytes = map[catalog.InstanceKey]*listingEntry{}, 0
	l.stagedWithheld = map[catalog.Name]bool{}
}

// overflow discards the listing. It requires l.mu.
func (l *listing) overflow() {
	if l.overflowed.IsZero() {
		l.overflowed = time.Now()
	}

	clear(l.entries)
	clear(l.withheld)
	l.history = nil
}

// decodeListed returns a valid instance and its size, or nil.
func decodeListed(key catalog.InstanceKey, value []byte) (*peers.ListedInstance, int) {
	var listed peers.ListedInstance
	if json.Unmarshal(value, &listed) != nil || listed.Validate() != nil || listed.Instance.Key() != key {
		return nil, 0
	}

	listed.Instance = withoutRouting(listed.Instance)
	if listed.Node != nil {
		listed.Node = &catalog.Node{Name: listed.Node.Name, Labels: listed.Node.Labels}
	}

	encoded, _ := json.Marshal(listed) // it was decoded from JSON

	return &listed, len(encoded)
}

// commit applies what is staged.
func (l *listing) commit() {
	defer l.resetStaged()

	l.mu.Lock()
	defer l.mu.Unlock()

	if !l.overflowed.IsZero() {
		return
	}

	l.version++
	l.commitWithheld()

	for key, entry := range l.staged {
		old := l.entries[key]
		if old != nil {
			l.bytes -= old.size
			delete(l.entries, key)
		}

		if entry != nil {
			l.filter(entry)
			l.entries[key] = entry
			l.bytes += entry.size
		}

		if old.servedInstance() != nil || entry.servedInstance() != nil {
			l.history = append(l.history, listingEdit{key: key, version: l.version})
		}
	}

	if len(l.history) > minHistory+len(l.entries) { // keep the newer half, so that active readers need no full update
		l.floor = l.history[len(l.history)/2].version
		l.history = slices.Clone(l.editsAfter(l.floor))
	}

	if l.bytes > maxListingBytes || len(l.entries) > maxListingInstances || len(l.withheld) > peers.MaxServices {
		l.overflow()
	}
}

// commitWithheld applies stagedWithheld, and stages the removal of those services' instances. It requires l.mu.
func (l *listing) commitWithheld() {
	if len(l.stagedWithheld) == 0 {
		return
	}

	maps.Copy(l.withheld, l.stagedWithheld)
	maps.DeleteFunc(l.withheld, func(_ catalog.Name, withheld bool) bool { return !withheld })

	for key := range l.entries {
		if l.withheld[key.Service] {
			l.staged[key] = nil
		}
	}
}

// editsAfter requires l.mu.
func (l *listing) editsAfter(version uint64) []listingEdit {
	first := sort.Search(len(l.history), func(i int) bool { return l.history[i].version > version })

	return l.history[first:]
}

// needsRestart reports whether a discarded listing should be requested again, which takes a new stream.
func (l *listing) needsRestart() bool {
	l.mu.Lock()
	defer l.mu.Unlock()

	return !l.overflowed.IsZero() && time.Since(l.overflowed) > overflowRetry
}

// filter requires l.mu.
func (l *listing) filter(entry *listingEntry) {
	if entry.received != nil {
		filter := addressFilter{ranges: l.prefixes}
		entry.served = filter.apply(*entry.received)
		entry.rejected = filter.rejected
	}
}

// setRanges applies the peer's listed_ranges. It requires l.mu.
func (l *listing) setRanges(ranges []string) {
	if slices.Equal(ranges, l.ranges) {
		return
	}

	l.ranges, l.prefixes = ranges, nil
	for _, text := range ranges {
		prefix, _ := netip.ParsePrefix(text) // the zero prefix contains nothing
		l.prefixes = append(l.prefixes, prefix)
	}

	for _, entry := range l.entries {
		l.filter(entry)
	}

	if l.version > 0 {
		l.version++
		l.floor = l.version
	}
}

// status returns the listing's problems.
func (l *listing) status(ranges []string) state.ListingStatus {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.setRanges(ranges)
	status := state.ListingStatus{TooLarge: !l.overflowed.IsZero(), Withheld: summarize(l.withheld)}

	for _, entry := range l.entries {
		switch {
		case entry.received == nil:
			status.Invalid++
		case entry.rejected != "":
			status.OutOfRange++
			if status.Example == "" || entry.rejected < status.Example {
				status.Example = entry.rejected
			}
		}
	}

	status.Example = printable(status.Example)

	return status
}

// read returns the changes since the request's cursor.
func (l *listing) read(request peers.ListingRequest, ranges []string) (peers.ListingUpdate, error) {
	l.mu.Lock()
	defer l.mu.Unlock()

	l.setRanges(ranges)
	silence, lag := l.wire.silence(), l.progress.lag()
	update := peers.ListingUpdate{Lease: min(listingLease-silence, maxListingLag-lag)}

	switch {
	case silence >= listingLease:
		return update, errors.New("its servers are not responding")
	case !l.overflowed.IsZero():
		return update, errTooLarge
	case l.version == 0:
		return update, errors.New("its listing has not arrived yet")
	case lag >= maxListingLag:
		return update, fmt.Errorf("its listing may be %s out of date, because its servers or the link are too slow", lag.Round(time.Second))
	case request.StatusOnly:
		return update, nil
	case len(l.withheld) > 0 && !request.Partial:
		return update, errTooLarge
	}

	update.Withheld = slices.Collect(maps.Keys(l.withheld))
	update.Cursor = l.streamID + "/" + strconv.FormatUint(l.version, 10)
	if update.Cursor == request.Cursor {
		return update, nil
	}

	streamID, number, _ := strings.Cut(request.Cursor, "/")
	since, _ := strconv.ParseUint(number, 10, 64)
	update.Full = streamID != l.streamID || since < l.floor

	if update.Full {
		update.Changes = l.everything()
	} else {
		update.Changes = l.changesAfter(since)
	}

	return update, nil
}

// everything requires l.mu.
func (l *listing) everything() (all []peers.ListingChange) {
	for key, entry := range l.entries {
		if entry.served != nil {
			all = append(all, peers.ListingChange{Key: key, Value: entry.served})
		}
	}

	return all
}

// changesAfter requires l.mu. Every agent polls it, so it must not scan the whole listing.
func (l *listing) changesAfter(version uint64) (all []peers.ListingChange) {
	seen := map[catalog.InstanceKey]bool{}

	for _, edit := range l.editsAfter(version) {
		if !seen[edit.key] {
			seen[edit.key] = true
			all = append(all, peers.ListingChange{Key: edit.key, Value: l.entries[edit.key].servedInstance()})
		}
	}

	return all
}

// ReadListing returns what a datacenter lists to this mesh, from whichever server has its stream. The caller must not
// modify the instances.
func (m *Manager) ReadListing(ctx context.Context, request peers.ListingRequest) peers.ListingUpdate {
	stream, _ := state.PeerStreams.Get(m.cfg.State.Snapshot(), request.Peer)

	holder := stream.Value.Listing.Server
	if _, here := m.listings.Load(stream.Value.ID); here || holder == "" || holder == m.cfg.Name {
		return m.ReadLocalListing(request)
	}

	update, err := m.cfg.ForwardListing(ctx, holder, request)
	if err != nil {
		return peers.ListingUpdate{Unavailable: fmt.Sprintf("cannot query server %s, which is connected to it: %v", holder, err)}
	}

	return update
}

// ReadLocalListing is like ReadListing, but never asks another server.
func (m *Manager) ReadLocalListing(request peers.ListingRequest) peers.ListingUpdate {
	snapshot := m.cfg.State.Snapshot()

	spec, _ := state.Peers.Get(snapshot, request.Peer)
	if !spec.Value.Datacenter {
		return peers.ListingUpdate{Unavailable: "no peer mesh with this name is a datacenter"}
	}

	stream, _ := state.PeerStreams.Get(snapshot, request.Peer)
	stored, _ := m.listings.Load(stream.Value.ID)

	current, ok := stored.(*listing)
	if !ok {
		return peers.ListingUpdate{Unavailable: "its servers are unreachable"}
	}

	update, err := current.read(request, spec.Value.ListedRanges)
	if err != nil {
		return peers.ListingUpdate{Unavailable: err.Error()}
	}

	return update
}

// listingProblem explains why lookups in a datacenter fail or are incomplete, and what to do. Both are empty if they aren't.
func listingProblem(status state.ListingStatus) (cause, remedy string) {
	const listFewer = "list fewer services in the peer's exports"

	switch {
	case status.TooLarge:
		return errTooLarge.Error(), listFewer
	case status.Withheld.Count > 0:
		return fmt.Sprintf("lookups of %s fail, because %v", withheldServices(status.Withheld), errTooLarge), listFewer
	case status.OutOfRange > 0:
		return fmt.Sprintf("dropped addresses of %d listed instances, such as %s", status.OutOfRange, status.Example),
			"add their CIDR ranges to the peer's listed_ranges; hostnames are never served"
	case status.Invalid > 0:
		return fmt.Sprintf("dropped %d listed instances that are invalid or too large", status.Invalid),
			"run the same version in both meshes, and shorten very long tags"
	default:
		return "", ""
	}
}
