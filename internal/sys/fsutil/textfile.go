// This file reads text that a user has saved. Windows PowerShell 5 writes UTF-16
// for ">", and some editors begin UTF-8 with a byte order mark.
//
// Text with such a mark becomes UTF-8 without one. All other data is left as it is.

package fsutil

import (
	"io"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// NewTextReader returns a reader of the text in r.
func NewTextReader(r io.Reader) io.Reader {
	return transform.NewReader(r, unicode.BOMOverride(transform.Nop))
}

// ReadText is like [os.ReadFile] for text.
func ReadText(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(NewTextReader(f))
}
