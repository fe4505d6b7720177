package share

import "github.com/meshd/meshd/ca/spiffe"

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
