//go:build !linux

package share

func descriptorLimit() int { return unlimitedDescriptors }

func hostMemory() int64 { return 0 }
