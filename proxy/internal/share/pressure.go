package share

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/ca/spiffe"
)

// Load shedding levels, used to stay below the memory limit. Each level includes the previous one, and applies only to the heaviest users.
const (
	shedNothing     = iota
	shedConnections // new ones are refused, and idle HTTP connections are closed
	shedRequests    // new ones are refused
)

// These are percentages of the memory limit.
const (
	// Each level starts at its percentage, and ends shedSlack points lower to avoid flapping.
	shedConnectionsAt = 80
	shedRequestsAt    = 90
	shedSlack         = 5
	// cutBacklogsAt is where the heaviest user loses work that buffers data for a slow reader.
	cutBacklogsAt = 95
	// criticalAt is where, after criticalTime, it loses other work, too.
	criticalAt = 98
	// leastBlame is what all users must hold together for any of them to be blamed.
	leastBlame = 5
)

const (
	criticalTime = 5 * time.Second
	// releaseTime is how long freed buffers still count as used, because it takes two collections to empty a sync.Pool.
	releaseTime = 3 * time.Second
)

// Pressure decides whose load to shed when the process approaches its memory limit. The zero value sheds nothing. Only one goroutine
// may call Update and Blame.
type Pressure struct {
	limit    atomic.Int64
	level    atomic.Int32
	halfUsed atomic.Bool
	heavy    atomic.Pointer[Set] // the users that level applies to

	criticalSince time.Time
	recent        []memoryTotal // of the last releaseTime
}

// Census attributes the proxy's memory to its users. It is taken only under memory pressure, so the data path keeps no accounts.
type Census struct {
	Usage   Usage
	Total   int64
	Leaving int64 // held by work that is already being closed; not in Usage or Total
}

// Cuts is the work that must end to free memory. The zero value means none.
type Cuts struct {
	Users    *Set
	Backlogs int64 // the bytes to free by ending work that buffers data for a slow reader
	Other    int64 // the bytes to free by ending any work, if there is none of that kind
}

// memoryTotal is the memory that a census has found.
type memoryTotal struct {
	at    time.Time
	bytes int64
}

// ShedsAt returns the memory usage at which a proxy with the given limit starts shedding load.
func ShedsAt(limit int64) int64 { return limit / 100 * shedConnectionsAt }

// Update records the process's memory usage and limit in bytes, and returns the shedding level: 0 for nothing, 1 for connections, and
// 2 for requests as well.
func (p *Pressure) Update(used, limit int64) (level int32, changed bool) {
	before := p.level.Load()
	for _, percent := range [...]float64{shedConnectionsAt, shedRequestsAt} {
		if level < before {
			percent -= shedSlack
		}
		if limit == 0 || float64(used)*100 < float64(limit)*percent {
			break
		}
		level++
	}
	p.limit.Store(limit)
	p.level.Store(level)
	p.halfUsed.Store(limit > 0 && used >= limit/2)

	if level == shedNothing {
		p.heavy.Store(nil)
		p.criticalSince, p.recent = time.Time{}, nil
	}

	return level, level != before
}

// Blame selects the users to refuse. It returns them, or nil if no user is to blame, and the work to end if refusing isn't enough.
func (p *Pressure) Blame(now time.Time, found *Census, used, limit int64) (heavy *Set, cuts Cuts) {
	// Without this, the next heaviest user would be blamed for memory that is about to be released.
	used -= p.beingReleased(now, found)

	percent := limit / 100
	if used < criticalAt*percent || p.criticalSince.IsZero() {
		p.criticalSince = now
	}

	critical := now.Sub(p.criticalSince) >= criticalTime

	switch {
	case used < (shedConnectionsAt-shedSlack)*percent:
		return nil, Cuts{}
	case found.Total < leastBlame*percent:
		p.heavy.Store(&Set{Everyone: critical})
		return nil, Cuts{}
	}

	// A user is heavy if it is close to the heaviest, or holds four times what is free.
	largest := found.Usage.Largest()
	heavy = found.Usage.AtLeast(min(largest*3/4, 4*max(limit-used, leastBlame*percent)))
	p.heavy.Store(heavy)

	if used >= cutBacklogsAt*percent {
		cuts = Cuts{Users: found.Usage.AtLeast(largest), Backlogs: used - shedConnectionsAt*percent}
		if critical {
			cuts.Other = used - cutBacklogsAt*percent
		}
	}

	return heavy, cuts
}

// beingReleased estimates the memory that users have given up, but that the process hasn't returned yet.
func (p *Pressure) beingReleased(now time.Time, found *Census) int64 {
	p.recent = slices.DeleteFunc(p.recent, func(total memoryTotal) bool { return now.Sub(total.at) > releaseTime })
	p.recent = append(p.recent, memoryTotal{now, found.Total + found.Leaving})

	var peak int64
	for _, total := range p.recent {
		peak = max(peak, total.bytes)
	}

	return peak - found.Total
}

// RefusesRequests reports whether a user's new requests must be refused. It takes a pointer because the user is rarely needed, and
// rarely in the CPU's cache.
func (p *Pressure) RefusesRequests(user *User) bool {
	return p.level.Load() >= shedRequests && p.heavy.Load().Has(*user)
}

// Usage is a measurement of the bytes that each user holds.
type Usage map[User]int64

// Set is a set of users. The zero value is empty.
type Set struct {
	// Everyone makes the set contain all users.
	Everyone bool

	callers map[spiffe.ID]bool
	users   map[User]bool
}

// Has reports whether the set contains the user. A nil Set is empty.
func (s *Set) Has(user User) bool {
	return s != nil && (s.Everyone || s.callers[user.Caller] || s.users[user])
}

// Largest returns the most that any one caller or service holds.
func (u Usage) Largest() int64 {
	services, callers := u.subtotals()

	var largest int64
	for user := range u {
		largest = max(largest, services[user.Service], callers[user.Caller])
	}

	return largest
}

// AtLeast returns the callers that hold at least threshold, and the main callers of the services that do. A service's main callers hold
// at least half as much of it as its heaviest one.
func (u Usage) AtLeast(threshold int64) *Set {
	services, callers := u.subtotals()

	heaviestCaller := map[spiffe.ID]int64{}
	for user, held := range u {
		heaviestCaller[user.Service] = max(heaviestCaller[user.Service], held)
	}

	set := &Set{callers: map[spiffe.ID]bool{}, users: map[User]bool{}}
	for user, held := range u {
		set.callers[user.Caller] = callers[user.Caller] >= threshold
		set.users[user] = services[user.Service] >= threshold && 2*held >= heaviestCaller[user.Service]
	}

	return set
}

func (u Usage) subtotals() (services, callers map[spiffe.ID]int64) {
	services, callers = map[spiffe.ID]int64{}, map[spiffe.ID]int64{}
	for user, held := range u {
		services[user.Service] += held
		callers[user.Caller] += held
	}

	return services, callers
}
