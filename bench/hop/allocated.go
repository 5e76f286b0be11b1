package hop

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"runtime/metrics"
	"sync"
	"time"
)

// allocTimeout bounds a call to Allocated.
const allocTimeout = 5 * time.Second

// serveAllocated reports this process's total allocations to each connection on
// h.AllocSocket until ctx is done. The returned function waits for it to stop.
func (h Hop) serveAllocated(ctx context.Context) (wait func(), err error) {
	// Remove the socket left by a killed process.
	if err := os.Remove(h.AllocSocket); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	ln, err := new(net.ListenConfig).Listen(ctx, "unix", h.AllocSocket)
	if err != nil {
		return nil, err
	}
	var wg sync.WaitGroup
	wg.Go(func() {
		defer context.AfterFunc(ctx, func() { ln.Close() })()
		for {
			conn, err := ln.Accept()
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if err != nil {
				continue
			}
			_, _ = conn.Write(binary.BigEndian.AppendUint64(nil, allocated())) // the reader detects a short write
			conn.Close()
		}
	})
	return wg.Wait, nil
}

// allocated returns runtime.MemStats.TotalAlloc without stopping the world.
func allocated() uint64 {
	s := []metrics.Sample{{Name: "/gc/heap/allocs:bytes"}}
	metrics.Read(s)
	return s[0].Value.Uint64()
}

// Allocated returns the total heap bytes allocated by the hop that listens on
// socket.
func Allocated(socket string) (uint64, error) {
	fail := func(err error) (uint64, error) {
		return 0, fmt.Errorf("read allocation counter: %w", err)
	}
	conn, err := net.DialTimeout("unix", socket, allocTimeout)
	if err != nil {
		return fail(err)
	}
	defer conn.Close()
	var reply [8]byte
	if err := conn.SetDeadline(time.Now().Add(allocTimeout)); err != nil {
		return fail(err)
	}
	if _, err := io.ReadFull(conn, reply[:]); err != nil {
		return fail(err)
	}
	return binary.BigEndian.Uint64(reply[:]), nil
}
