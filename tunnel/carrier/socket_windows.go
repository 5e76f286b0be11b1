package carrier

import "net"

// waitSocket returns immediately. Windows I/O is based on completion rather than
// readiness, so an idle connection waits in Read and holds its buffer.
func waitSocket(net.Conn) error { return nil }

// fetch blocks until data arrives and reads up to one batch.
func (b *batch) fetch() error {
	if b.in == nil {
		b.in = batches.Get().(*[]byte)
	}
	n, err := b.Conn.Read((*b.in)[:batchSize])
	if n == 0 {
		b.drained()
		return err
	}
	b.unread = (*b.in)[:n]
	return nil
}
