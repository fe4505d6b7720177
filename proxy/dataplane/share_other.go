//go:build !linux

package dataplane

func descriptorLimit() int { return unlimitedDescriptors }

func hostMemory() int64 { return 0 }
