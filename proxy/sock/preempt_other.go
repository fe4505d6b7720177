//go:build !linux

package sock

func allowPreemption() {}
