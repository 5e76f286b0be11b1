package logtree

import (
	"strings"
	"testing"
	"unsafe"
)

func TestPartialLineIsACopy(t *testing.T) {
	read := strings.Repeat("x", maxReadBytes)
	var line partialLine
	line.add(read[:1])
	if unsafe.StringData(line.start) == unsafe.StringData(read) {
		t.Error("one byte of a line keeps the whole read in memory")
	}
}
