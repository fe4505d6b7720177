//go:build !linux

package sock

// pollEvent is a no-op on systems without eventfd. A bulk transfer there yields only to goroutines that are already runnable.
type pollEvent struct{}

func (*pollEvent) roundTrip() {}
