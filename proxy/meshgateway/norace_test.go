//go:build !race

package meshgateway_test

const burstSize = 40
