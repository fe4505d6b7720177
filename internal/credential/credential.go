// Package credential reads tokens, passwords, keys and certificates from files, standard input and the
// environment. It tolerates the formatting that Windows and text editors add: a byte order mark,
// UTF-16, CRLF and surrounding whitespace.
//
// It does not check file permissions; callers that require a private file must do so. Errors never
// include a file's content. A test in tests/repo/arch fails if other code reads credentials directly.
package credential

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"unicode"
	"unicode/utf16"

	"github.com/meshd/meshd/internal/inputfile"
)

// maxSize fits an operating system's whole root bundle in UTF-16, and stops a read of /dev/zero.
const maxSize = 8 << 20

var sizeLimit = inputfile.Limit{Bytes: maxSize, Advice: "check that it is the right file"}

const (
	markUTF8    = "\xef\xbb\xbf"
	markUTF16LE = "\xff\xfe"
	markUTF16BE = "\xfe\xff"
)

// ErrEmpty is wrapped when a file contains only whitespace.
var ErrEmpty = errors.New("is empty")

// Decode returns text as UTF-8 without a byte order mark. PEM also loses its indentation and carriage returns, so that
// encoding/pem finds every block. Binary data such as DER is returned unchanged.
func Decode(data []byte) []byte {
	if text, ok := decodePEM(data); ok {
		return text
	}
	text := bytes.TrimPrefix(data, []byte(markUTF8))
	var order binary.ByteOrder
	switch {
	case bytes.HasPrefix(text, []byte(markUTF16LE)):
		order, text = binary.LittleEndian, text[2:]
	case bytes.HasPrefix(text, []byte(markUTF16BE)):
		order, text = binary.BigEndian, text[2:]
	case zeroInEachPair(text, 1):
		order = binary.LittleEndian
	case zeroInEachPair(text, 0):
		order = binary.BigEndian
	}
	// A shell drops the zero bytes in TOKEN=$(cat FILE), which leaves ASCII after the mark.
	if order == nil || bytes.IndexByte(text, 0) < 0 {
		return text
	}
	units := make([]uint16, 0, len(text)/2)
	for ; len(text) >= 2; text = text[2:] {
		units = append(units, order.Uint16(text))
	}
	// An odd byte is usually a newline that a Unix tool appended.
	return append([]byte(string(utf16.Decode(units))), text...)
}

// zeroInEachPair reports whether data looks like UTF-16 without a byte order mark.
func zeroInEachPair(data []byte, offset int) bool {
	for i := 0; i+1 < len(data); i += 2 {
		if data[i+offset] != 0 {
			return false
		}
	}
	return len(data) >= 2
}

// decodePEM relies on PEM being ASCII. Dropping marks and zero bytes also handles a chain that was concatenated from files
// in different encodings.
func decodePEM(data []byte) ([]byte, bool) {
	text := strings.NewReplacer("\x00", "", markUTF8, "", markUTF16LE, "", markUTF16BE, "").Replace(string(data))
	if !strings.Contains(text, "-----BEGIN ") {
		return nil, false
	}
	text = strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text)
	// A file without a final newline runs into the next one when they are concatenated.
	text = strings.ReplaceAll(text, "----------", "-----\n-----")
	out := make([]byte, 0, len(text)+1)
	for line := range strings.Lines(text) {
		out = append(append(out, strings.TrimFunc(line, blank)...), '\n')
	}
	return out, true
}

// blank includes the zero-width space of web pages, and the Ctrl-Z that Windows' copy command appends.
func blank(r rune) bool {
	return unicode.IsSpace(r) || r == '\ufeff' || r == '\u200b' || r == 0x1a || r == 0
}

// Clean returns a token or password decoded, and without the whitespace around it.
func Clean[T ~string | ~[]byte](value T) string {
	return strings.TrimFunc(string(Decode([]byte(value))), blank)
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
	return Decode(data), nil
}

// ReadFile returns the decoded content of a file, which may be a pipe.
func ReadFile(path string) ([]byte, error) {
	data, err := sizeLimit.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return Decode(data), nil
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
	token := strings.TrimFunc(string(data), blank)
	if token == "" {
		return "", fmt.Errorf("%s %w", path, ErrEmpty)
	}
	return token, nil
}
