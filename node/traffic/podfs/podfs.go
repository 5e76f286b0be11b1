//go:build linux

// Package podfs looks up and reads the files that a pod controls.
//
// Linux charges an inode or a page to the cgroup that caches it first, and the pod can then keep it
// in memory for as long as it runs. So this process does only what adds nothing to those caches. It
// leaves the rest to a helper process for each namespace, whose cgroup has a limit of its own.
package podfs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/fairshare"
)

const (
	// resolveCached is RESOLVE_CACHED from linux/openat2.h. Before Linux 5.12 it is invalid.
	resolveCached = 0x20
	// maxAttempts bounds the retries of a lookup that races with a rename.
	maxAttempts = 16
	// idleTimeout is how long an unused helper runs. It spans the polls of a client.
	idleTimeout = 15 * time.Second
	// lostWork estimates the CPU time of a helper that ends without reporting it.
	lostWork = 100 * time.Millisecond
)

// HelperMemory is the private memory of an idle helper, in bytes.
const HelperMemory = 12 << 20

// ErrUnavailable means that a call failed for a reason that says nothing about the file.
var ErrUnavailable = errors.New("the node cannot read more files for the pod's namespace")

// An OpenFunc returns an O_PATH descriptor for name, which the caller must close. Its arguments
// are those of openat2(2). An error is a [unix.Errno] or wraps [ErrUnavailable].
type OpenFunc func(dir int, name string, resolve uint64) (fd int, err error)

// Open is the OpenFunc for paths that no pod controls.
func Open(dir int, name string, resolve uint64) (fd int, err error) {
	how := &unix.OpenHow{Flags: unix.O_PATH | unix.O_CLOEXEC, Resolve: resolve}
	for range maxAttempts {
		fd, err = unix.Openat2(dir, name, how)
		if !errors.Is(err, unix.EAGAIN) && !errors.Is(err, unix.EINTR) {
			break
		}
	}
	return fd, err
}

// Helpers describes how to start helper processes.
type Helpers struct {
	// Command returns an unstarted command that calls [Serve] with descriptor 3.
	Command func() *exec.Cmd
	// Confine moves a helper into the cgroup of a namespace. The memory with which it has started,
	// about [HelperMemory], stays in the old one. release is called when the helper has exited.
	Confine func(namespace string, pid int) (release func(), err error)
}

// A Resolver owns the helpers of a process. It is safe for concurrent use. A nil Resolver has no
// helpers and does their work itself.
type Resolver struct {
	helpers Helpers

	mu      sync.Mutex
	current map[string]*helper // by namespace
}

// NewResolver returns a Resolver. Its helpers exit when they are idle or this process exits.
func NewResolver(helpers Helpers) *Resolver {
	return &Resolver{helpers: helpers, current: map[string]*helper{}}
}

// For returns the OpenFunc for the pods of a namespace. The account of ctx pays for the helper's
// CPU time. Like the system call, a lookup on a dead file system blocks regardless of ctx.
func (r *Resolver) For(ctx context.Context, namespace string) OpenFunc {
	helper := r.callerFor(ctx, namespace)
	return func(dir int, name string, resolve uint64) (int, error) {
		fd, err := unix.Openat2(dir, name, &unix.OpenHow{Flags: unix.O_PATH | unix.O_CLOEXEC, Resolve: resolve | resolveCached})
		if !errors.Is(err, unix.EAGAIN) && !errors.Is(err, unix.EINVAL) {
			return fd, err
		}
		res, err := helper(request{Op: opOpen, Arg: resolve}, dir, name)
		if err != nil {
			return -1, err
		}
		return res.files[0], nil
	}
}

// A caller has a request performed on a descriptor. Its errors are those of an [OpenFunc].
type caller func(req request, fd int, name string) (result, error)

func (r *Resolver) callerFor(ctx context.Context, namespace string) caller {
	if r == nil {
		return perform
	}
	account := fairshare.FromContext(ctx)
	return func(req request, fd int, name string) (result, error) {
		// One SFTP request can need many calls, so each waits until the earlier ones are paid for.
		if err := account.Pace(ctx, 0); err != nil {
			return result{}, fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
		h := r.acquire(namespace)
		defer r.release(h)
		rep, res, err := h.ask(req, fd, name)
		if err != nil {
			r.discard(h)
			account.Charge(lostWork)
			return result{}, fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
		account.Charge(rep.Work)
		switch errno := unix.Errno(rep.Errno); errno {
		case 0:
			return res, nil
		case unix.ENOMEM:
			return result{}, fmt.Errorf("%w: %w", ErrUnavailable, errNoMemory)
		default:
			return result{}, errno
		}
	}
}

// A helper is the process that serves one namespace.
type helper struct {
	namespace string
	// socket starts the process on its first call. Closing the result ends it.
	socket func() (*os.File, error)

	// These fields are guarded by Resolver.mu.
	calls int // in progress
	idle  *time.Timer
}

func (r *Resolver) acquire(namespace string) *helper {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.current[namespace]
	if h == nil {
		h = &helper{namespace: namespace, socket: sync.OnceValues(func() (*os.File, error) { return r.helpers.start(namespace) })}
		h.idle = time.AfterFunc(idleTimeout, func() { r.stopIfIdle(h) })
		r.current[namespace] = h
	}
	h.calls++
	return h
}

func (r *Resolver) release(h *helper) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h.calls--
	if r.current[h.namespace] == h {
		h.idle.Reset(idleTimeout)
	} else {
		h.idle.Reset(0)
	}
}

// discard makes later calls start another helper.
func (r *Resolver) discard(h *helper) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current[h.namespace] == h {
		delete(r.current, h.namespace)
	}
}

func (r *Resolver) stopIfIdle(h *helper) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if h.calls > 0 {
		return
	}
	if r.current[h.namespace] == h {
		delete(r.current, h.namespace)
	}
	if socket, err := h.socket(); err == nil {
		socket.Close()
	}
}
