package supervisor

import (
	"fmt"
	"net"
	"os"
	"sync"
)

// direct is the listener for clients that reach the node by themselves. All traffic
// processes have the same one, so that none of them is in the way of the next.
type direct struct {
	// address is where; empty: nowhere.
	address string

	mu sync.Mutex
	ln *net.TCPListener // guarded by mu; nil until somebody asks
}

// file returns a descriptor for a traffic process; nil: there is no listener.
func (d *direct) file() (*os.File, error) {
	if d.address == "" {
		return nil, nil
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ln == nil {
		ln, err := net.Listen("tcp", d.address)
		if err != nil {
			return nil, fmt.Errorf("listen for clients: %w", err)
		}
		d.ln = ln.(*net.TCPListener)
	}
	f, err := d.ln.File()
	if err != nil {
		return nil, fmt.Errorf("hand over the listener for clients: %w", err)
	}
	return f, nil
}

func (d *direct) close() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.ln == nil {
		return nil
	}
	return d.ln.Close()
}
