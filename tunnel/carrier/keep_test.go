package carrier

import (
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A byteKeeper is idle while it has seen as much input as output.
type byteKeeper struct{ owed atomic.Int64 }

func (k *byteKeeper) Input(p []byte)  { k.owed.Add(-int64(len(p))) }
func (k *byteKeeper) Output(p []byte) { k.owed.Add(int64(len(p))) }
func (*byteKeeper) Detach(bool) bool  { return false }
func (k *byteKeeper) IsIdle() bool    { return k.owed.Load() == 0 }

// startKept returns a caller whose first byte has reached the client, the client's stream, and the result of the splice.
func startKept(t *testing.T, f *fixture) (caller net.Conn, client *Stream, result <-chan error) {
	t.Helper()
	st, client := f.start().inbound()
	caller, conn := net.Pipe()
	t.Cleanup(func() { conn.Close() })
	done := make(chan error, 1)
	f.wg.Go(func() { done <- SpliceObserved(t.Context(), st, conn, new(byteKeeper)) })
	client.Accept()
	synctest.Wait() // or the node would withdraw the stream from a client that is absent
	passByte(t, caller, client)
	return caller, client, done
}

func passByte(t *testing.T, from io.Writer, to io.Reader) {
	t.Helper()
	go func() { _, _ = from.Write([]byte("a")) }()
	_, err := io.ReadFull(to, make([]byte, 1))
	check(t, err)
}

func TestIdleConnectionOutlastsAbsentClient(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		caller, client, result := startKept(t, f)
		passByte(t, client, caller)
		f.eachRelay((*relay).kill)
		synctest.Wait()
		began := time.Now()
		_, _ = io.WriteString(caller, "held")
		interrupted, ok := errors.AsType[*InterruptedError](<-result)
		if !ok || string(interrupted.Data) != "held" || time.Since(began) >= keptTimeout {
			t.Errorf("after %v: %+v, want the data that no carrier has seen", time.Since(began), interrupted)
		}
	})
}

func TestBusyConnectionWaitsLongerForItsClient(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		caller, client, result := startKept(t, f)
		f.eachRelay((*relay).kill)
		synctest.Wait()
		_, _ = io.WriteString(caller, "b")
		time.Sleep(keptTimeout - 2*redialMax)
		f.eachRelay((*relay).restore)
		_, err := io.ReadFull(client, make([]byte, 1))
		check(t, err)

		f.eachRelay((*relay).kill)
		began := time.Now()
		if err := <-result; !errors.Is(err, errAbsent) || time.Since(began) >= DefaultResumeTimeout {
			t.Errorf("after %v: %v, want %v", time.Since(began), err, errAbsent)
		}
	})
}
