//go:build linux

package steal

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

func TestCallersOutwaitStalledApplication(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q DialQueue
		var handshakes atomic.Int64
		resumed := make(chan struct{})
		attempt := func(ctx context.Context) (App, error) {
			if n := handshakes.Add(1); n > maxHandshakes {
				t.Errorf("%d handshakes at once", n)
			}
			defer handshakes.Add(-1)
			select {
			case <-resumed:
				return App{}, nil
			case <-ctx.Done():
				return App{}, ctx.Err()
			}
		}
		var callers sync.WaitGroup
		for range 2 * maxHandshakes {
			callers.Go(func() {
				if _, err := q.Dial(t.Context(), 80, nil, attempt); err != nil {
					t.Error(err)
				}
			})
		}
		time.Sleep(10 * time.Minute)

		refuse := func(context.Context) (App, error) { return App{}, syscall.ECONNREFUSED }
		if _, err := q.Dial(t.Context(), 81, nil, refuse); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("a dial of another port ended with %v, want its refusal", err)
		}
		close(resumed)
		callers.Wait()
	})
}

func TestDialEndsWithItsCaller(t *testing.T) {
	ln, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	caller, err := net.DialTCP("tcp", nil, ln.Addr().(*net.TCPAddr))
	if err != nil {
		t.Fatal(err)
	}
	stolen, err := ln.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer stolen.Close()
	attempts := 0
	_, err = new(DialQueue).Dial(t.Context(), 80, stolen, func(context.Context) (App, error) {
		attempts++
		switch attempts {
		case 1:
			_ = caller.CloseWrite() // it still waits for a response
			_, _ = stolen.Read(make([]byte, 1))
		case 2:
			_ = caller.SetLinger(0)
			caller.Close()
		}
		return App{}, context.DeadlineExceeded
	})
	if !errors.Is(err, ErrCallerLeft) || attempts < 2 {
		t.Errorf("Dial() = %v after %d attempts, want %v after the reset", err, attempts, ErrCallerLeft)
	}
}
