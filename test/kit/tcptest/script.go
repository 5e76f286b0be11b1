//go:build linux

package tcptest

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"trivet/test/kit/needs"
)

const (
	concurrency = 32
	// maxUnread fits in a default receive buffer, so writes finish whatever the proxy does.
	maxUnread = 40 << 10
)

// numScripts is a multiple of concurrency.
var numScripts = needs.Scale[uint64](64, 256)

type op string

const (
	opWrite       op = "write"
	opRead        op = "read"
	opTransfer    op = "transfer" // write while the other side reads
	opCloseWrite  op = "half close"
	opClose       op = "close"
	opCloseUnread op = "close with unread data" // makes the kernel send a reset
	opReset       op = "reset"
	opReadAll     op = "read to the end"
	opWriteAll    op = "write until failure"
)

// A step is an operation on one of the two connections.
type step struct {
	side int
	op   op
	size int
}

// newScript returns random steps whose results do not depend on timing. It reads only
// what was written, and does not write to a closed peer before reading to the end,
// because that write would compete with the read for the error.
func newScript(seed uint64) []step {
	rng := rand.New(rand.NewPCG(seed, 0))
	size := func(limit int) int { return 1 + rng.IntN(min(limit, []int{100, limit, limit}[rng.IntN(3)])) }
	var (
		script     []step
		unread     [2]int
		halfClosed [2]bool
	)
	for range rng.IntN(20) {
		s := step{side: rng.IntN(2)}
		self, peer := s.side, 1-s.side
		switch n := rng.IntN(12); {
		case n < 6 && !halfClosed[self] && unread[peer] < maxUnread:
			s.op, s.size = opWrite, size(maxUnread-unread[peer])
			unread[peer] += s.size
		case n < 9 && unread[self] > 0:
			s.op, s.size = opRead, min(size(maxUnread), unread[self])
			unread[self] -= s.size
		case n == 9 && !halfClosed[self]:
			s.op, s.size = opTransfer, size(512<<10)
		case n == 10 && !halfClosed[self]:
			s.op, halfClosed[self] = opCloseWrite, true
		case halfClosed[peer]:
			s.op, unread[self] = opReadAll, 0
		default:
			continue
		}
		script = append(script, s)
	}
	last := step{side: rng.IntN(2), op: opClose}
	if rng.IntN(3) == 0 {
		last.op = opReset
	} else if unread[last.side] > 0 {
		last.op = opCloseUnread
	}
	return append(script, last, step{side: 1 - last.side, op: opReadAll}, step{side: 1 - last.side, op: opWriteAll})
}

// run executes the step, taking data from src, and describes the result.
func (s step) run(conns [2]*net.TCPConn, src io.Reader) string {
	c, sum := conns[s.side], crc32.NewIEEE()
	var n int64
	var err error
	switch s.op {
	case opWrite:
		n, err = io.CopyN(c, src, int64(s.size))
	case opRead:
		n, err = io.CopyN(sum, c, int64(s.size))
	case opTransfer:
		written := make(chan string)
		go func() { written <- step{s.side, opWrite, s.size}.run(conns, src) }()
		return step{1 - s.side, opRead, s.size}.run(conns, nil) + " during " + <-written
	case opCloseWrite:
		err = c.CloseWrite()
	case opClose:
		err = c.Close()
	case opCloseUnread:
		awaitReadable(c)
		awaitAcked(c)
		err = c.Close()
	case opReset:
		resetAfterData(c)
	case opReadAll:
		n, err = io.Copy(sum, c)
	case opWriteAll:
		if _, err = io.Copy(c, src); errors.Is(err, syscall.ECONNRESET) {
			err = syscall.EPIPE // which of the two it is depends on timing
		}
	}
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		err = errno // without addresses
	}
	return fmt.Sprintf("%c: %s = %d bytes, CRC %08x, %v", 'a'+s.side, s.op, n, sum.Sum32(), err)
}

func runScript(seed uint64, conns [2]*net.TCPConn) (results []string) {
	defer conns[0].Close()
	defer conns[1].Close()
	src := rand.NewChaCha8([32]byte{byte(seed)})
	for _, s := range newScript(seed) {
		results = append(results, s.run(conns, src))
	}
	return results
}

// Compare runs random scripts of writes, reads, half closes, closes and resets through
// proxy and through a plain TCP proxy. It returns an error if any result differs.
func Compare(t testing.TB, proxy Proxy) error {
	t.Helper()
	for first := uint64(0); first < numScripts; first += concurrency {
		var wg sync.WaitGroup
		var got, want [concurrency][]string
		for i := range uint64(concurrency) {
			tested, plain := connect(t, proxy), connect(t, plainProxy(resetAfterData))
			wg.Go(func() { got[i] = runScript(first+i, tested) })
			wg.Go(func() { want[i] = runScript(first+i, plain) })
		}
		wg.Wait()
		for i := range uint64(concurrency) {
			if !slices.Equal(got[i], want[i]) {
				return fmt.Errorf("script %d:\n%s\nwant:\n%s", first+i, strings.Join(got[i], "\n"), strings.Join(want[i], "\n"))
			}
		}
	}
	return nil
}

// EarlyResponse checks, in both directions, that a caller gets the response of a
// server that resets the connection in the middle of a large request.
func EarlyResponse(t testing.TB, proxy Proxy) {
	t.Helper()
	request, response := make([]byte, 16<<20), make([]byte, maxUnread)
	for i := range 4 {
		conns := connect(t, proxy)
		caller, server := conns[i%2], conns[1-i%2]
		var wg sync.WaitGroup
		wg.Go(func() {
			_, _ = io.CopyN(io.Discard, server, 64<<10)
			_, _ = server.Write(response)
			resetAfterData(server)
		})
		_, writeErr := caller.Write(request)
		n, readErr := io.Copy(io.Discard, caller)
		wg.Wait()
		if err := errors.Join(writeErr, readErr); n != maxUnread || !errors.Is(err, syscall.ECONNRESET) {
			t.Fatalf("caller %c got %d bytes and %v, want %d bytes and a reset", 'a'+i%2, n, err, maxUnread)
		}
	}
}
