package tlsbatch

import (
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"io"
	"net"
	"net/http/httptest"
	"testing"
)

// A countingConn counts its writes.
type countingConn struct {
	net.Conn
	writes int
}

func (c *countingConn) Write(p []byte) (int, error) {
	c.writes++
	return c.Conn.Write(p)
}

func TestWriteIsCompleteAndBatched(t *testing.T) {
	certs := httptest.NewUnstartedServer(nil)
	certs.StartTLS()
	certs.Close()
	ours, theirs := net.Pipe()
	defer ours.Close()
	socket := &countingConn{Conn: ours}
	client := tls.Client(&Socket{Conn: socket}, &tls.Config{InsecureSkipVerify: true}) //nolint:gosec // the peer is a pipe
	server := tls.Server(theirs, &tls.Config{Certificates: certs.TLS.Certificates, SessionTicketsDisabled: true})
	go func() { _ = server.Handshake() }() // a failure shows at the client
	if err := client.Handshake(); err != nil {
		t.Fatal(err)
	}

	const record = 16 << 10
	for _, size := range []int{1, WriteBufferBytes, record, record + 1, 3*record + 1, WriteBufferBytes, 100} {
		sent, received := make([]byte, size), make([]byte, size)
		_, _ = rand.Read(sent)
		read := make(chan error, 1)
		go func() {
			_, err := io.ReadFull(server, received)
			read <- err
		}()
		socket.writes = 0
		if n, err := Wrap(client).Write(sent); n != size || err != nil {
			t.Fatalf("Write() of %d bytes = %d, %v", size, n, err)
		}
		if err := <-read; err != nil || !bytes.Equal(sent, received) {
			t.Errorf("%d bytes arrived changed, or with the error %v", size, err)
		}
		// The overhead of the others can leave a short last record outside the batch.
		if socket.writes > 2 {
			t.Errorf("%d bytes took %d writes, want at most 2", size, socket.writes)
		}
	}
}
