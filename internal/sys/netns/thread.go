//go:build linux

package netns

import (
	"errors"
	"fmt"
	"runtime"

	"golang.org/x/sys/unix"

	"trivet/internal/runtime/bughook"
	"trivet/internal/runtime/panics"
)

// threadPath is the namespace of the calling thread.
const threadPath = "/proc/thread-self/ns/net"

var errExited = errors.New("function called runtime.Goexit")

// Do calls fn on a dedicated thread in h and returns its error. Goroutines that fn
// starts run in the process's own namespace. fn holds an OS thread, so it should
// not block.
func (h *Handle) Do(fn func() error) error {
	return onThread(func() error { return h.runInside(fn) })
}

func (h *Handle) runInside(fn func() error) (err error) {
	leave, err := h.enter()
	if err != nil {
		return err
	}
	// Restore the namespace even if fn calls runtime.Goexit, as t.Fatal does.
	defer func() {
		if leaveErr := leave(); leaveErr != nil {
			err = errors.Join(err, leaveErr)
		}
	}()
	return fn()
}

// onThread runs fn on a locked thread other than the main one and waits for it.
// Unless fn calls UnlockOSThread, the runtime discards the thread.
func onThread(fn func() error) error {
	bughook.MayBlock()
	done := make(chan error, 1)
	go func() {
		err := errExited
		defer func() { done <- err }()
		runtime.LockOSThread()
		if unix.Gettid() == unix.Getpid() {
			// The main thread cannot be discarded. Keep it occupied so that the nested
			// call gets another.
			err = onThread(fn)
			runtime.UnlockOSThread()
			return
		}
		err = panics.Try(fn)
	}()
	return <-done
}

// enter moves the calling thread, which must be locked, into h. leave restores and
// unlocks it, or leaves it locked on failure. If enter fails, the thread is
// unchanged and unlocked.
func (h *Handle) enter() (leave func() error, err error) {
	orig, err := Current()
	if err != nil {
		runtime.UnlockOSThread()
		return nil, err
	}
	if err := h.setns(); err != nil {
		orig.Close()
		runtime.UnlockOSThread()
		return nil, fmt.Errorf("enter network namespace %v: %w", h, err)
	}
	return func() error {
		defer orig.Close()
		if err := orig.setns(); err != nil {
			return fmt.Errorf("leave network namespace %v: %w", h, err)
		}
		runtime.UnlockOSThread()
		return nil
	}, nil
}

// setns moves the calling thread into h.
func (h *Handle) setns() error {
	return h.withFD(func(fd int) error { return unix.Setns(fd, unix.CLONE_NEWNET) })
}
