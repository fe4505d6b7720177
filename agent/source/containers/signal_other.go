//go:build !linux

package containers

func signalNumber(string) int { return 0 }
