package manifest

import (
	"errors"
	"io"

	"github.com/meshd/meshd/internal/inputfile"
)

var (
	manifestLimit = inputfile.Limit{Bytes: MaxSize, Advice: "split it into several files"}
	configLimit   = inputfile.Limit{Bytes: MaxSize, Advice: "check that it is a configuration file"}
)

// Read returns the text of a manifest or a service file, in UTF-8. If it exceeds MaxSize, the error matches ErrInvalid.
func Read(r io.Reader) ([]byte, error) {
	data, err := manifestLimit.Read(r)
	return inputfile.Text(data), invalidIfTooLarge(err)
}

// ReadFile is like Read for the file at path.
func ReadFile(path string) ([]byte, error) {
	data, err := manifestLimit.ReadFile(path)
	return inputfile.Text(data), invalidIfTooLarge(err)
}

// ReadConfigFile is like ReadFile for a configuration file, which can't be split.
func ReadConfigFile(path string) ([]byte, error) {
	data, err := configLimit.ReadFile(path)
	return inputfile.Text(data), invalidIfTooLarge(err)
}

func invalidIfTooLarge(err error) error {
	if tooLarge, ok := errors.AsType[*inputfile.TooLargeError](err); ok {
		return &Error{File: tooLarge.Name, Problem: tooLarge.Problem()}
	}
	return err
}
