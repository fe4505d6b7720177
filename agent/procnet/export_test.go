package procnet

// ScanTables is scanTables, which Scan needs only where sock_diag is not allowed.
func ScanTables() ([]Socket, error) { return scanTables() }

// WithoutHandle returns the peer as a kernel before 6.5 shows it.
func (p *Peer) WithoutHandle() *Peer { return &Peer{User: p.User, pid: p.pid, began: Began(p.pid)} }

// Renumber gives the peer the ID of another process, as if that had reused it.
func (p *Peer) Renumber(pid int) { p.pid = pid }
