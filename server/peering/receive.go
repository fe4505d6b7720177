package peering

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"time"

	"github.com/meshd/meshd/ca"
	"github.com/meshd/meshd/catalog"
	"github.com/meshd/meshd/catalog/peers"
)

// maxCatalog limits the total JSON size of one peer's exports.
const maxCatalog = 16 << 20

var (
	errTooMuch = fmt.Errorf("a mesh may export at most %d services and %d MiB to one peer", peers.MaxServices, maxCatalog>>20)
	errRemoved = errors.New("the peer has ended the peering")
)

// receive reads frames into a backlog until the stream ends, and then closes the backlog with the cause.
func (st *stream) receive(pending *backlog) {
	r := &receiver{stream: st, backlog: pending, have: map[catalog.Name]ca.Hash{}}
	pending.close(r.run())
}

// A receiver reads a stream's frames. It never waits for the store, because listings and pongs would queue behind it.
type receiver struct {
	*stream
	backlog  *backlog
	have     map[catalog.Name]ca.Hash // nil once it is complete
	staged   serviceBatch             // until the next commit
	reported pongReport               // the last one in the backlog
}

func (r *receiver) run() error {
	for {
		f, err := r.wire.read()
		if err != nil {
			return err
		}

		if f.Removed {
			return errRemoved
		}

		if err := r.take(f); err != nil {
			r.wire.refuse(err)
			return err
		}
	}
}

func (r *receiver) take(f frame) error {
	if f.Ping != 0 {
		select {
		case r.pings <- f.Ping:
		default:
		}
	}

	switch {
	case f.Site != nil:
		r.backlog.setSite(f.Site)
	case r.have != nil && (f.Have != nil || f.Listed):
		if maps.Copy(r.have, f.Have); len(r.have) > peers.MaxServices {
			return errTooMuch
		}
		if f.Listed {
			r.listed <- r.have
			r.have = nil
		}
	case f.Instance != nil:
		r.listing.stage(*f.Instance, f.Value)
	case !f.Withheld.IsZero():
		r.listing.stageWithheld(f.Withheld, true)
	case !f.Relisted.IsZero():
		r.listing.stageWithheld(f.Relisted, false)
	case f.ListingCommit:
		r.listing.commit()
	case !f.Service.IsZero():
		return r.stage(f.Service, f.Value)
	case f.Commit:
		committed := r.staged
		r.staged = serviceBatch{}

		return r.backlog.addServices(committed)
	case f.Pong > 0:
		return r.takePong(f)
	}

	return nil
}

func (r *receiver) takePong(f frame) error {
	if r.listing.needsRestart() {
		return errTooLarge
	}

	roundTrip := r.progress.confirm(f.Pong, f.Age)

	// Recording the stream's status scans the listing, so it isn't done for every pong.
	if f.Trusts != r.reported.trusts || time.Since(r.reported.at) >= checkInterval {
		r.reported = pongReport{at: time.Now(), roundTrip: roundTrip, trusts: f.Trusts}
		r.backlog.setPong(r.reported)
	}

	return nil
}

// stage buffers a change until its commit. An unusable service, such as one from a newer version, must not block the others.
func (r *receiver) stage(name catalog.Name, value []byte) error {
	if value != nil {
		var err error
		if value, err = clean(name, value); err != nil {
			r.staged.invalid = fmt.Errorf("%s: %w", name, err)
		}
	}

	r.staged.put(name, value)

	return r.staged.checkSize()
}

// clean validates a service, and strips the fields that this version doesn't know.
func clean(name catalog.Name, value []byte) ([]byte, error) {
	var s peers.Service
	if err := json.Unmarshal(value, &s); err != nil {
		return nil, err
	}
	if err := s.Validate(); err != nil {
		return nil, err
	}
	raw, _ := json.Marshal(s) // marshaling strings and numbers can't fail
	if s.Spec.Ref() != name || len(raw) > maxService {
		return nil, errors.New("the service is too large, or its name does not match")
	}
	return raw, nil
}
