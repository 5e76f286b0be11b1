package carrier

import (
	"io"
	"net"
	"sync/atomic"
	"testing"

	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/test/kit/strict"
)

// A buggyConn panics in reads or in writes.
type buggyConn struct {
	net.Conn
	inWrite bool
}

func (c buggyConn) Write([]byte) (int, error) { panic(strict.Planted) }

func (c buggyConn) Read(p []byte) (int, error) {
	if !c.inWrite {
		panic(strict.Planted)
	}
	return c.Conn.Read(p)
}

func TestPanicInSpliceCostsOneStream(t *testing.T) {
	for _, inWrite := range []bool{false, true} {
		simulate(t, func(t *testing.T, f *fixture) {
			f.start()
			a, b := f.inbound()
			opener, acceptor := f.outbound()
			send(t, opener, "data")
			near, far := net.Pipe()
			if err := Splice(t.Context(), acceptor, buggyConn{near, inWrite}); !panics.Is(err) {
				t.Errorf("Splice() = %v, want the panic", err)
			}
			_, _ = io.ReadAll(far) // the local peer must not wait
			_, err := io.ReadAll(opener)
			wantReason(t, err, errs.ReasonBug)
			check(t, exchange(a, b, 1000))
		})
	}
}

func TestPanicInReaderCostsOneMux(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		var fired atomic.Bool
		f.nodeConfig.Admit = func() error { // runs with the mux locked
			if !fired.Swap(true) {
				panic(strict.Planted)
			}
			return nil
		}
		f.start()
		onNode, onClient := f.inbound()
		onClient.Accept() // or the node would give the connection to the application
		check(t, onNode.WaitAccepted(t.Context()))
		f.own(f.client.Open(t.Context(), onNode.Request()))
		_, err := io.ReadAll(onNode)
		wantReason(t, err, errs.ReasonBug)
		_, err = io.ReadAll(onClient)
		wantReason(t, err, ReasonLost)
		a, b := f.outbound()
		check(t, exchange(a, b, 1000))
	})
}
