package carrier

import (
	"net"
)

// readable waits until c can be read, so that an idle connection needs no read
// buffer. It may return early. The kernel reports a socket error only once, so
// the caller must treat an error as a failed read.
func readable(c net.Conn) error {
	if w, ok := c.(interface{ Await() error }); ok {
		return w.Await()
	}
	return waitSocket(c)
}
