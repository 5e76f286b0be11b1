//go:build linux

package logstore

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"trivet/internal/errs"
	"trivet/internal/health"
)

// faultyBackend is an in-memory backend that can hang, fail or panic.
type faultyBackend struct {
	*raft.InmemStore
	mu     sync.Mutex
	hang   chan struct{}
	err    error
	panics bool
}

func (b *faultyBackend) injectFault() error {
	b.mu.Lock()
	hang, err, panics := b.hang, b.err, b.panics
	b.mu.Unlock()
	if panics {
		panic("page 7: assertion failed")
	}
	if hang != nil {
		<-hang
	}
	return err
}

func (b *faultyBackend) set(hang chan struct{}, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.hang, b.err = hang, err
}

func (b *faultyBackend) StoreLogs(logs []*raft.Log) error {
	if err := b.injectFault(); err != nil {
		return err
	}
	return b.InmemStore.StoreLogs(logs)
}

func (b *faultyBackend) DeleteRange(first, last uint64) error {
	if err := b.injectFault(); err != nil {
		return err
	}
	return b.InmemStore.DeleteRange(first, last)
}

func (b *faultyBackend) Set(k, v []byte) error {
	if err := b.injectFault(); err != nil {
		return err
	}
	return b.InmemStore.Set(k, v)
}

func (b *faultyBackend) Get(k []byte) ([]byte, error) {
	v, err := b.InmemStore.Get(k)
	if err != nil {
		return nil, nil // not found
	}
	return v, nil
}

func (b *faultyBackend) GetLog(i uint64, l *raft.Log) error {
	b.mu.Lock()
	panics := b.panics
	b.mu.Unlock()
	if panics {
		panic("page 7: assertion failed")
	}
	return b.InmemStore.GetLog(i, l)
}

func (b *faultyBackend) Close() error         { return nil }
func (b *faultyBackend) file() string         { return "/data/raft/log.db" }
func (b *faultyBackend) size() (int64, error) { return 0, nil }

func newFaultyStore(t *testing.T) (*Store, *faultyBackend) {
	t.Helper()
	b := &faultyBackend{InmemStore: raft.NewInmemStore()}
	s, err := newStore(Config{Dir: t.TempDir()}.withDefaults(), b)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	// The machine's own disk may be nearly full, which would be one more problem.
	s.stopProbe()
	s.startProbe(func() health.Disk {
		disk := s.probeDisk()
		disk.Free = disk.Total
		return disk
	})
	return s, b
}

// serve puts s into the mode in which Raft runs.
func serve(t *testing.T, s *Store) <-chan error {
	t.Helper()
	fatal := make(chan error, 2)
	if err := s.Serve(func(err error) { fatal <- err }, func() error { return nil }); err != nil {
		t.Fatal(err)
	}
	return fatal
}

// runGoroutine runs f on a new goroutine and reports whether it returned normally.
func runGoroutine(f func() error) (returned bool, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		err = f()
		returned = true
	}()
	<-done
	return returned, err
}

func TestHungWriteIsReportedAndAwaited(t *testing.T) {
	for name, write := range map[string]func(*Store) error{
		"entries": func(s *Store) error { return s.StoreLogs(entries(1, 2)) },
		"term":    func(s *Store) error { return s.SetUint64([]byte(keyTerm), 3) },
		"vote":    func(s *Store) error { return s.Set([]byte("LastVoteCand"), []byte("x")) },
		"removal": func(s *Store) error { return s.DeleteRange(1, 1) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, b := newFaultyStore(t)
				fatal := serve(t, s)
				hang := make(chan struct{})
				b.set(hang, nil)
				result := make(chan error, 1)
				go func() { result <- write(s) }()
				time.Sleep(time.Hour)
				if p := s.Problems(); len(p) == 0 || !isStall(p[0]) {
					t.Errorf("Problems() = %+v, want a hung disk", p)
				}
				close(hang)
				if err := <-result; err != nil || len(fatal) > 0 {
					t.Errorf("the write ended with %v and %d fatal errors", err, len(fatal))
				}
			})
		})
	}
}

func TestSlowWriteIsNotFatal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, b := newFaultyStore(t)
		fatal := serve(t, s)
		for i := range uint64(20) {
			hang := make(chan struct{})
			b.set(hang, nil)
			time.AfterFunc(DefaultStalled-time.Millisecond, func() { close(hang) })
			if err := s.StoreLogs(entries(i+1, i+1)); err != nil {
				t.Fatal(err)
			}
		}
		if len(fatal) > 0 {
			t.Error(<-fatal)
		}
		p := s.Problems()
		if len(p) != 1 || !strings.HasPrefix(p[0].Message, "writes to the log") || p[0].Hint == "" {
			t.Errorf("Problems() = %+v", p)
		}
		// The problem expires once the disk is idle.
		time.Sleep(recentTime)
		if p := s.Problems(); len(p) != 0 {
			t.Errorf("Problems() = %+v", p)
		}
	})
}

func TestFullDiskIsNotFatal(t *testing.T) {
	s, b := newFaultyStore(t)
	fatal := serve(t, s)
	b.set(nil, &fileError{syscall.ENOSPC})
	returned, err := runGoroutine(func() error { return s.StoreLogs(entries(1, 1)) })
	if !returned || !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("ended %v, %v", returned, err)
	}
	if p := s.Problems(); len(p) == 0 || !strings.Contains(p[0].Hint, "free up space") {
		t.Errorf("Problems() = %+v", p)
	}
	var l raft.Log
	if err := s.GetLog(1, &l); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("an entry that was not stored: %v", err)
	}
	b.set(nil, nil)
	if _, err := runGoroutine(func() error { return s.StoreLogs(entries(1, 1)) }); err != nil {
		t.Fatal(err)
	}
	s.probe.Refresh() // restores the reserve
	if ok, message := s.Healthy(); !ok {
		t.Errorf("after a write that succeeded: %s", message)
	}
	if len(fatal) > 0 {
		t.Error(<-fatal)
	}
}

// fileError mimics the errors of package os.
type fileError struct{ errno syscall.Errno }

func (e *fileError) Error() string { return "write log.db: " + e.errno.Error() }
func (e *fileError) Unwrap() error { return e.errno }

func TestFatalWriteErrors(t *testing.T) {
	for name, x := range map[string]struct {
		err     error
		prepare func(*Store) error
		do      func(*Store) error
		hint    string
	}{
		"the disk fails": {
			err: &fileError{syscall.EIO}, do: func(s *Store) error { return s.StoreLogs(entries(1, 1)) }, hint: "kernel log",
		},
		"disk full on term write": {
			err: &fileError{syscall.ENOSPC}, do: func(s *Store) error { return s.SetUint64([]byte(keyTerm), 3) }, hint: "free up space",
		},
		// Raft's cached last index would refer to a deleted entry.
		"disk full after truncation": {
			err:     &fileError{syscall.ENOSPC},
			prepare: func(s *Store) error { return errors.Join(s.StoreLogs(entries(1, 5)), s.DeleteRange(4, 5)) },
			do:      func(s *Store) error { return s.StoreLogs(entries(4, 4)) }, hint: "free up space",
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, b := newFaultyStore(t)
			fatal := serve(t, s)
			if x.prepare != nil {
				if err := x.prepare(s); err != nil {
					t.Fatal(err)
				}
			}
			b.set(nil, x.err)
			if returned, err := runGoroutine(func() error { return x.do(s) }); returned {
				t.Fatalf("Raft got %v", err)
			}
			e := errs.From(<-fatal)
			if e.Reason != ReasonWriteFailed || !errors.Is(e, x.err) || !strings.Contains(e.Hint, x.hint) {
				t.Errorf("%v, hint %q", e, e.Hint)
			}
			b.set(nil, nil)
			if returned, _ := runGoroutine(func() error { return s.StoreLogs(entries(1, 1)) }); returned {
				t.Error("write returned after a fatal error")
			}
		})
	}
}

func TestVoteOnFullDisk(t *testing.T) {
	s, b := newFaultyStore(t)
	fatal := serve(t, s)
	b.set(nil, &fileError{syscall.ENOSPC})
	if returned, err := runGoroutine(func() error { return s.Set([]byte("LastVoteCand"), []byte("x")) }); !returned || err == nil || len(fatal) > 0 {
		t.Errorf("ended %v, %v", returned, err)
	}
}

func TestBackendPanic(t *testing.T) {
	for name, do := range map[string]func(*Store) error{
		"write": func(s *Store) error { return s.StoreLogs(entries(1, 1)) },
		"read":  func(s *Store) error { return s.GetLog(1, new(raft.Log)) },
	} {
		t.Run(name, func(t *testing.T) {
			s, b := newFaultyStore(t)
			fatal := serve(t, s)
			b.panics = true
			if returned, err := runGoroutine(func() error { return do(s) }); returned {
				t.Fatalf("Raft got %v", err)
			}
			if err := <-fatal; !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), "page 7") {
				t.Error(err)
			}
		})
	}
}

func TestServeReturnsStartupError(t *testing.T) {
	s, b := newFaultyStore(t)
	b.panics = true
	err := s.Serve(func(err error) { t.Errorf("unexpected onFatal(%v)", err) }, func() error { return s.GetLog(1, new(raft.Log)) })
	if !errors.Is(err, ErrCorrupt) {
		t.Errorf("serve: %v", err)
	}
	s, _ = newFaultyStore(t)
	err = s.Serve(func(err error) { t.Errorf("unexpected onFatal(%v)", err) }, func() error { panic(raft.ErrLogNotFound) })
	if !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), "log not found") {
		t.Errorf("serve: %v", err)
	}
}

func TestRaftStopsOnDiskFailure(t *testing.T) {
	for name, inject := range map[string]func(*faultyBackend){
		"fails":  func(b *faultyBackend) { b.set(nil, &fileError{syscall.EIO}) },
		"panics": func(b *faultyBackend) { b.mu.Lock(); b.panics = true; b.mu.Unlock() },
	} {
		t.Run(name, func(t *testing.T) {
			b := &faultyBackend{InmemStore: raft.NewInmemStore()}
			s, err := newStore(Config{Dir: t.TempDir()}.withDefaults(), b)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			fatal := make(chan error, 1)
			var r *raft.Raft
			addr, trans := raft.NewInmemTransport("")
			conf := raft.DefaultConfig()
			conf.LocalID, conf.LogOutput = "one", t.Output()
			conf.HeartbeatTimeout, conf.ElectionTimeout, conf.LeaderLeaseTimeout = 50*time.Millisecond, 50*time.Millisecond, 50*time.Millisecond
			err = s.Serve(func(err error) { fatal <- err }, func() (err error) {
				r, err = raft.NewRaft(conf, nopFSM{}, s, s, raft.NewInmemSnapshotStore(), trans)
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
			if err := r.BootstrapCluster(raft.Configuration{Servers: []raft.Server{{ID: "one", Address: addr}}}).Error(); err != nil {
				t.Fatal(err)
			}
			<-r.LeaderCh()
			if err := r.Apply([]byte("x"), time.Second).Error(); err != nil {
				t.Fatal(err)
			}
			inject(b)
			applied := r.Apply([]byte("y"), time.Second)
			ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
			defer cancel()
			select {
			case <-fatal:
			case <-ctx.Done():
				t.Fatal("no fatal error was reported")
			}
			// The disk comes back, too late.
			b.mu.Lock()
			if b.hang != nil {
				close(b.hang)
			}
			b.mu.Unlock()
			if err := applied.Error(); err == nil {
				t.Error("the write was acknowledged")
			}
			if err := r.Shutdown().Error(); err != nil {
				t.Error(err)
			}
		})
	}
}

type nopFSM struct{}

func (nopFSM) Apply(*raft.Log) any                 { return nil }
func (nopFSM) Snapshot() (raft.FSMSnapshot, error) { return nil, errors.New("no snapshots") }
func (nopFSM) Restore(r io.ReadCloser) error       { return r.Close() }
