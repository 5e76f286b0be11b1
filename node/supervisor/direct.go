//go:build linux

package supervisor

import (
	"fmt"
	"net"
	"os"
	"sync"

	"trivet/internal/sys/sockutil"
)

// directListener is the listener for clients that connect without a relay. Traffic
// processes share it, so that a new one need not bind the port.
type directListener struct {
	// address is empty if direct connections are disabled.
	address string

	mu sync.Mutex
	ln *net.TCPListener // guarded by mu; opened on first use
}

// file returns a duplicate of the listener, or nil if it is disabled.
func (d *directListener) file() (*os.File, error) {
	if d.address == "" {
		return nil, nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ln == nil {
		ln, err := sockutil.Listen(d.address)
		if err != nil {
			return nil, fmt.Errorf("listen for clients: %w", err)
		}
		d.ln = ln.(*net.TCPListener)
	}
	f, err := d.ln.File()
	if err != nil {
		return nil, fmt.Errorf("duplicate client listener: %w", err)
	}
	return f, nil
}

func (d *directListener) close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ln == nil {
		return nil
	}
	ln := d.ln
	d.ln = nil
	return ln.Close()
}
