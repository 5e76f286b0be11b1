//go:build linux

// Package spawn starts child processes that do not outlive their parent, optionally
// in another network namespace.
//
// Linux sends the parent-death signal when the forking thread exits, not the
// process. A [Spawner] therefore forks from one dedicated thread, which temporarily
// enters the child's namespace.
package spawn

import (
	"errors"
	"fmt"
	"os/exec"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/netns"
)

// A Spawner owns the thread that starts processes. It is safe for concurrent use.
type Spawner struct {
	jobs chan func()
	done chan struct{}
}

// New returns a Spawner. The caller must close it.
func New() *Spawner {
	s := &Spawner{jobs: make(chan func()), done: make(chan struct{})}
	go func() {
		defer close(s.done)
		s.loop()
	}()
	return s
}

func (s *Spawner) loop() {
	// Never unlocked, so that the thread exits with the goroutine.
	runtime.LockOSThread()
	if unix.Gettid() == unix.Getpid() {
		// The main thread cannot exit, and its namespace appears as that of the whole
		// process. Keep it locked so that the next goroutine gets a different thread.
		done := make(chan struct{})
		go func() {
			defer close(done)
			s.loop()
		}()
		<-done
		return
	}
	for job := range s.jobs {
		job()
	}
}

// Start starts cmd in a new process group, in ns if that is not nil. The child
// receives sig when the Spawner is closed or the calling process dies. Start
// modifies cmd.SysProcAttr and must not be called after Close.
func (s *Spawner) Start(cmd *exec.Cmd, ns *netns.Handle, sig syscall.Signal) error {
	if cmd.SysProcAttr == nil {
		cmd.SysProcAttr = new(syscall.SysProcAttr)
	}
	cmd.SysProcAttr.Pdeathsig, cmd.SysProcAttr.Setpgid = sig, true
	errc := make(chan error, 1)
	s.jobs <- func() {
		if ns == nil {
			errc <- cmd.Start()
			return
		}
		errc <- startIn(cmd, ns)
	}
	return <-errc
}

func startIn(cmd *exec.Cmd, ns *netns.Handle) error {
	parentNS, err := netns.Current()
	if err != nil {
		return err
	}
	enter := func(h *netns.Handle) error {
		return h.WithFD(func(fd int) error { return unix.Setns(fd, unix.CLONE_NEWNET) })
	}
	if err := enter(ns); err != nil {
		return errors.Join(err, parentNS.Close())
	}
	startErr := cmd.Start()
	if err := enter(parentNS); err != nil {
		// Later children would start in the wrong namespace.
		panic(fmt.Sprintf("spawn: restore network namespace: %v", err))
	}
	return errors.Join(startErr, parentNS.Close())
}

// Close terminates the thread, which sends running children their parent-death
// signal.
func (s *Spawner) Close() {
	close(s.jobs)
	<-s.done
}
