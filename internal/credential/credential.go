// Package credential reads tokens, passwords, keys and certificates from files, standard input and the
// environment. It accepts what Windows and text editors save: UTF-8 or UTF-16 with a byte order mark,
// CRLF and surrounding whitespace.
//
// It does not check file permissions; callers that require a private file must do so. Errors never
// include a file's content. A test in tests/repo/arch fails if other code reads credentials directly.
package credential

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/meshd/meshd/internal/inputfile"
)

// maxSize fits an operating system's whole root bundle in UTF-16, and stops a read of /dev/zero.
const maxSize = 8 << 20

var sizeLimit = inputfile.Limit{Bytes: maxSize, Advice: "check that it is the right file"}

// ErrEmpty is wrapped when a file contains only whitespace.
var ErrEmpty = errors.New("is empty")

var errEncoding = errors.New("the text has control characters, mixes encodings, or is UTF-16 without a byte order mark: save it as plain UTF-8")

// decode returns text as UTF-8, and DER certificates unchanged. It rejects everything else, because a parser would
// silently skip the part that it can't read.
func decode(data []byte) ([]byte, error) {
	if _, err := x509.ParseCertificates(data); err == nil {
		return data, nil
	}

	text := inputfile.Text(data)

	// Text in another encoding that was appended to UTF-16 decodes to unrelated characters, which would hide a PEM block.
	blocks := bytes.Count(bytes.ReplaceAll(data, []byte{0}, nil), []byte(pemBegin))
	if bytes.IndexByte(text, 0) >= 0 || bytes.Count(text, []byte(pemBegin)) < blocks {
		return nil, errEncoding
	}

	// A Ctrl-Z from Windows' copy command, or half of a UTF-16 character, would become part of a token or password.
	if blocks == 0 && (bytes.HasSuffix(text, []byte("\x1a")) || bytes.HasSuffix(text, []byte("\ufffd"))) {
		return nil, errEncoding
	}

	// A shell's $(cat FILE) strips only the LF of a final CRLF, and encoding/pem would reject the END marker before the CR.
	return bytes.TrimSuffix(text, []byte("\r")), nil
}

// Clean returns a token or password decoded, and without the whitespace around it.
func Clean[T ~string | ~[]byte](value T) string {
	return strings.TrimSpace(string(inputfile.Text([]byte(value))))
}

// Getenv returns the cleaned value of an environment variable. An env file with CRLF leaves a carriage return in every
// value, so use it for paths and addresses too.
func Getenv(name string) string { return Clean(os.Getenv(name)) }

// Read returns the decoded content of r.
func Read(r io.Reader) ([]byte, error) {
	data, err := sizeLimit.Read(r)
	if err != nil {
		return nil, err
	}
	return decode(data)
}

// ReadFile returns the decoded content of a file, which may be a pipe.
func ReadFile(path string) ([]byte, error) {
	data, err := sizeLimit.ReadFile(path)
	if err != nil {
		return nil, err
	}
	if data, err = decode(data); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return data, nil
}

// ReadFileOrStdin is ReadFile, except that the path "-" stands for stdin.
func ReadFileOrStdin(path string, stdin io.Reader) ([]byte, error) {
	if path == "-" {
		return Read(stdin)
	}
	return ReadFile(path)
}

// Token returns the cleaned token or password in a file. An empty file is an error that wraps ErrEmpty.
func Token(path string) (string, error) {
	data, err := ReadFile(path)
	if err != nil {
		return "", err
	}
	token := Clean(data)
	if token == "" {
		return "", fmt.Errorf("%s %w", path, ErrEmpty)
	}
	return token, nil
}
