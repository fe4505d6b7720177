//go:build !linux

package procnet

// ScanPort is Scan, because only Linux can filter the list.
func ScanPort(uint16) ([]Socket, error) { return Scan() }
