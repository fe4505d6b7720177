package share

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/meshd/meshd/catalog"
)

const (
	unlimitedDescriptors = 1 << 24
	// ownDescriptors covers the process's files, its connections to the agent, metrics scrapes and a hot restart.
	ownDescriptors = 32

	// The lobby gets a sixteenth of the descriptors, and a tenth of the memory at 64 KiB for each handshake.
	minLobby, maxLobby = 8, 10_000
	lobbyDivisor       = 16
	memoryPerSeat      = 10 * 64 << 10

	// linkMemory is about what an idle link needs.
	linkMemory = 16 << 10
	// BaseConnections is the lowest default connection limit of a proxy without a memory limit.
	BaseConnections = 12_500
	maxConnections  = 1_000_000
)

// DefaultConnections returns the connection limit for a process that may use memoryLimit bytes. If that is 0, the process is assumed to
// have a quarter of the host's memory.
func DefaultConnections(memoryLimit int64) int {
	if memoryLimit == 0 {
		memoryLimit = max(hostMemory()/4, BaseConnections*linkMemory)
	}

	return int(min(memoryLimit/linkMemory, maxConnections))
}

// RecentUse is how long after its last use a connection is likely to be needed again.
const RecentUse = time.Second

// Proxy is the owner of the connections that a Manager accounts for. It is called without the Manager's lock.
type Proxy interface {
	// Limits returns the connection limit, whether an operator chose it, and the number of listeners.
	Limits() (connections int, configured bool, listeners int)
	// MakeRoom frees unused resources until the claim fits, or none are left.
	MakeRoom(ctx context.Context, wanted Claim)
	// PooledSockets counts the sockets that no permit covers.
	PooledSockets() int
	// TrimPools closes the pooled sockets that have been idle for at least age.
	TrimPools(age time.Duration)
}

// Manager divides the mesh port's connections and the process's descriptors among their users. It is safe for concurrent use.
type Manager struct {
	Reporter *Reporter
	// ReadFileLimit returns the limit on open files. Tests may replace it between sweeps.
	ReadFileLimit func() int
	// CPU is off unless it is set before the first sweep.
	CPU CPUWatch

	proxy     Proxy
	pressure  *Pressure
	lobby     *Lobby
	fileLimit atomic.Int64 // as of the last sweep

	// Only sweeps use these fields.
	publish   func([]catalog.Problem)
	published []catalog.Problem
	headroom  Headroom

	mu             sync.Mutex // also guards what permits hold
	ledger         *Ledger
	sincePoolCheck int // descriptors granted
}

// NewManager returns a Manager without permits. Sweep calls publish, unless it is nil, when the shortages change.
func NewManager(log *slog.Logger, proxy Proxy, pressure *Pressure, publish func([]catalog.Problem)) *Manager {
	m := &Manager{
		Reporter: NewReporter(log), ReadFileLimit: descriptorLimit,
		proxy: proxy, pressure: pressure, lobby: NewLobby(), publish: publish, ledger: NewLedger(),
	}
	m.fileLimit.Store(int64(descriptorLimit()))

	return m
}

// Granted returns what all permits hold together.
func (m *Manager) Granted() Amount {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.ledger.Total()
}

// HalfUsed reports whether half of the descriptors or of the memory is in use.
func (m *Manager) HalfUsed() bool {
	return m.pressure.halfUsed.Load() || 2*m.Granted().Descriptors >= m.capacity().Descriptors
}

// HasRoom reports whether the user can have another outbound connection. It reclaims what is unused if necessary.
func (m *Manager) HasRoom(ctx context.Context, user User) bool {
	if m.pressure.level.Load() >= shedConnections && m.pressure.heavy.Load().Has(user) {
		return false
	}

	claim := Claim{shares: m, User: user, amount: Amount{Descriptors: 2}}
	if claim.Fits() {
		return true
	}

	m.proxy.MakeRoom(ctx, claim)

	return claim.Fits()
}

func (m *Manager) descriptors() int { return int(m.fileLimit.Load()) }

// IdleLinkBudget returns how many descriptors idle TCP links may hold in each direction. They still give way to users.
func (m *Manager) IdleLinkBudget() int { return m.descriptors() / 4 }

func (m *Manager) lobbySize() int {
	size := min(m.descriptors()/lobbyDivisor, maxLobby)

	memory := m.pressure.limit.Load()
	if memory > 0 {
		size = min(size, int(memory/memoryPerSeat))
	}

	return max(size, minLobby)
}

// capacity returns what the users have to share.
func (m *Manager) capacity() Capacity {
	connections, configured, listeners := m.proxy.Limits()
	reserved := ownDescriptors + 2*listeners + m.lobbySize() // the feed has a duplicate of each listener

	return Capacity{Connections: connections, Descriptors: m.descriptors() - reserved, ConnectionsConfigured: configured}
}

// grant adds an amount to a permit, or returns the resource that its user lacks even after reclaiming what is unused.
func (m *Manager) grant(ctx context.Context, p *Permit, amount Amount) Resource {
	if m.tryGrant(p, amount) == "" {
		return ""
	}

	m.proxy.MakeRoom(ctx, Claim{shares: m, User: p.User, amount: amount})

	return m.tryGrant(p, amount)
}

func (m *Manager) tryGrant(p *Permit, amount Amount) Resource {
	capacity := m.capacity()

	m.mu.Lock()
	account := m.ledger.Account(p.User)

	lacking := account.Lacks(amount, capacity)
	if lacking == "" {
		p.account = account
		p.addLocked(amount)
		m.sincePoolCheck += amount.Descriptors
	}

	checkPools := m.sincePoolCheck > capacity.Descriptors/64
	m.mu.Unlock()

	if checkPools {
		m.checkPools()
	}

	return lacking
}

// checkPools closes pooled connections, which are charged to no user, before they take descriptors that have been promised to one.
func (m *Manager) checkPools() {
	m.mu.Lock()
	m.sincePoolCheck = 0
	granted := m.ledger.Total().Descriptors
	m.mu.Unlock()

	capacity := m.capacity().Descriptors
	room := capacity - capacity/32 - granted

	for _, age := range [...]time.Duration{RecentUse, 0} {
		if m.proxy.PooledSockets() <= room {
			return
		}

		m.proxy.TrimPools(age)
	}
}

// Sweep does the periodic work of fair sharing. Calls must not overlap.
func (m *Manager) Sweep(now time.Time) {
	m.fileLimit.Store(int64(m.ReadFileLimit()))

	m.mu.Lock()
	m.ledger.Prune()
	used := m.ledger.Total()
	m.mu.Unlock()

	if used.Descriptors > 0 {
		m.checkPools()
	}

	if m.pressure.level.Load() > shedNothing {
		m.Reporter.Prolong(Memory, now)
	}

	warnings := m.headroom.Problems(used, m.capacity(), now)
	warnings = append(warnings, m.CPU.Problems(now)...)

	problems := m.Reporter.Problems(now)
	if len(problems) == 0 { // refusals make an early warning redundant
		problems = warnings
	}

	if m.publish != nil && !slices.Equal(problems, m.published) {
		m.published = problems
		m.publish(problems)
	}
}

// Claim is an amount that a user is waiting for.
type Claim struct {
	shares *Manager
	User   User
	amount Amount
}

// Fits reports whether the user's share has room for the claim.
func (c Claim) Fits() bool { return c.Lacks() == "" }

// Lacks returns the resource of which the user's share has too little for the claim, or "".
func (c Claim) Lacks() Resource {
	capacity := c.shares.capacity()

	c.shares.mu.Lock()
	defer c.shares.mu.Unlock()

	return c.shares.ledger.Account(c.User).Lacks(c.amount, capacity)
}

// Dominates reports whether the claim's user holds more than all others together.
func (c Claim) Dominates() bool {
	c.shares.mu.Lock()
	defer c.shares.mu.Unlock()

	return 2*c.shares.ledger.Account(c.User).Held().Descriptors > c.shares.ledger.Total().Descriptors
}
