// Package inputfile reads the files, pipes and devices that users supply, up to a size limit.
package inputfile

import (
	"fmt"
	"io"
	"io/fs"
	"os"
)

// A Limit is the maximum size of one kind of input. docs/reference/limits.md lists them.
type Limit struct {
	// Bytes is a multiple of 1 KiB.
	Bytes int64
	// Advice tells the user what to do about larger input.
	Advice string
}

// A TooLargeError reports input that exceeds its limit.
type TooLargeError struct {
	Name string
	// Size is in bytes, or 0 if it is unknown, as for a pipe.
	Size  int64
	Limit Limit
}

func (e *TooLargeError) Error() string { return e.Name + ": " + e.Problem() }

// Problem returns the message without the file's name.
func (e *TooLargeError) Problem() string {
	limit := fmt.Sprintf("%d KiB", e.Limit.Bytes>>10)
	if e.Limit.Bytes%(1<<20) == 0 {
		limit = fmt.Sprintf("%d MiB", e.Limit.Bytes>>20)
	}

	if e.Size == 0 {
		return fmt.Sprintf("the input exceeds the limit of %s: %s", limit, e.Limit.Advice)
	}

	return fmt.Sprintf("the file has %d bytes, which exceeds the limit of %s: %s", e.Size, limit, e.Limit.Advice)
}

// Read returns the rest of r, or a *TooLargeError. It rejects a regular file without reading it, and any other
// input after one byte more than the limit.
func (l Limit) Read(r io.Reader) ([]byte, error) {
	if size := remaining(r); size > l.Bytes {
		return nil, &TooLargeError{Name: nameOf(r), Size: size, Limit: l}
	}

	// Even a regular file can have more than its size: it may be growing, or be in /proc.
	data, err := io.ReadAll(io.LimitReader(r, l.Bytes+1))
	if err != nil {
		return nil, err
	}
	if int64(len(data)) > l.Bytes {
		return nil, &TooLargeError{Name: nameOf(r), Limit: l}
	}

	return data, nil
}

// ReadFile is like Read for the file, pipe or device at path. Every error names the path.
func (l Limit) ReadFile(path string) ([]byte, error) {
	file, err := os.Open(path) //nolint:gosec // the user supplies the path
	if err != nil {
		return nil, err
	}
	defer file.Close() //nolint:errcheck // opened read-only

	return l.Read(file)
}

// ReadRegularFile is like ReadFile, but rejects pipes and devices, which could block forever.
func (l Limit) ReadRegularFile(path string) ([]byte, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s must be a regular file", path)
	}

	return l.ReadFile(path)
}

// remaining returns the number of unread bytes in a regular file, and 0 for any other input.
func remaining(r io.Reader) int64 {
	file, ok := r.(interface {
		fs.File
		io.Seeker
	})
	if !ok {
		return 0
	}

	info, err := file.Stat()
	if err != nil || !info.Mode().IsRegular() {
		return 0
	}

	// Another process may have consumed the start of standard input.
	offset, err := file.Seek(0, io.SeekCurrent)
	if err != nil {
		return 0
	}

	return info.Size() - offset
}

func nameOf(r io.Reader) string {
	file, ok := r.(*os.File)
	switch {
	case !ok:
		return "input"
	case file == os.Stdin:
		return "standard input"
	default:
		return file.Name()
	}
}
