package registry

import "time"

// stampAge is how old a file's change time must be before it is trusted. Timestamps are as coarse as 2 s, so a second write could
// otherwise get the same one.
const stampAge = 3 * time.Second

// stamp is file metadata that changes whenever the content does. The zero value means that the file must be read to find out.
type stamp struct {
	device, inode uint64
	size          int64
	changed       time.Time // ctime, which tools can't preserve as they do mtime
}

func (s stamp) matches(other stamp) bool { return s != stamp{} && s == other }
