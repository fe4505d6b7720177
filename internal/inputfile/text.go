package inputfile

import (
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Text decodes data that starts with a UTF-8 or UTF-16 byte order mark to UTF-8, without the mark. It returns all other
// data, such as DER, unchanged. Every reader of users' text files calls it.
func Text(data []byte) []byte {
	text, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), data) // it replaces invalid UTF-16 instead of failing
	return text
}
