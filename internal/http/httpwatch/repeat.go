package httpwatch

import "net/http"

// isSafe reports whether a request with the given method may run twice (RFC 9110, section 9.2.1).
func isSafe(method []byte) bool {
	switch string(method) {
	case http.MethodGet, http.MethodHead, http.MethodOptions, http.MethodTrace:
		return true
	}
	return false
}

// MayRepeat reports whether a second server may get the first bytes of a connection, although one that has
// not answered may have acted on them. They must be requests with safe methods, or the start of a TLS handshake.
func MayRepeat(input []byte) bool {
	var found unsafeFinder
	c := New(&found)
	c.Input(input)
	followed := c.Close(false)
	return len(input) == 0 || c.tls || (followed && !found.hasUnsafe)
}

type unsafeFinder struct{ hasUnsafe bool }

func (*unsafeFinder) Classify(bool) {}

func (f *unsafeFinder) Record(e *Exchange) { f.hasUnsafe = f.hasUnsafe || !isSafe(e.Method) }
