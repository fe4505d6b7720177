//go:build race

package meshgateway_test

// The race detector makes handshakes so slow that a larger burst would run into the links' timeouts.
const burstSize = 8
