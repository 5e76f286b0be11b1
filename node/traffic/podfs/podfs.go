// Package podfs looks up paths that a pod controls.
//
// Linux charges an inode to the cgroup that looks it up first, and the pod can then keep it in
// memory for as long as it runs. So this process resolves only paths that are already cached. It
// leaves the others to a helper process for each namespace, whose cgroup has a limit of its own.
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

// ErrUnavailable means that a lookup failed for a reason that says nothing about the path.
var ErrUnavailable = errors.New("the node cannot look up more files for the pod's namespace")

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
// helpers and resolves every path itself.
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
	if r == nil {
		return Open
	}
	account := fairshare.FromContext(ctx)
	return func(dir int, name string, resolve uint64) (int, error) {
		fd, err := unix.Openat2(dir, name, &unix.OpenHow{Flags: unix.O_PATH | unix.O_CLOEXEC, Resolve: resolve | resolveCached})
		if !errors.Is(err, unix.EAGAIN) && !errors.Is(err, unix.EINVAL) {
			return fd, err
		}
		// One request can need many lookups, so each waits until the earlier ones are paid for.
		if err := account.Pace(ctx, 0); err != nil {
			return -1, fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
		h := r.acquire(namespace)
		defer r.release(h)
		fd, result, err := h.ask(dir, name, resolve)
		if err != nil {
			r.discard(h)
			account.Charge(lostWork)
			return -1, fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
		account.Charge(result.Work)
		switch errno := unix.Errno(result.Errno); errno {
		case 0:
			return fd, nil
		case unix.ENOMEM:
			return -1, fmt.Errorf("%w: %w", ErrUnavailable, errNoMemory)
		default:
			return -1, errno
		}
	}
}

// A helper is the process that resolves the paths of one namespace.
type helper struct {
	namespace string
	// socket starts the process on its first call. Closing the result ends it.
	socket func() (*os.File, error)

	// These fields are guarded by Resolver.mu.
	lookups int // in progress
	idle    *time.Timer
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
	h.lookups++
	return h
}

func (r *Resolver) release(h *helper) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h.lookups--
	if r.current[h.namespace] == h {
		h.idle.Reset(idleTimeout)
	} else {
		h.idle.Reset(0)
	}
}

// discard makes later lookups start another helper.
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
	if h.lookups > 0 {
		return
	}
	if r.current[h.namespace] == h {
		delete(r.current, h.namespace)
	}
	if socket, err := h.socket(); err == nil {
		socket.Close()
	}
}
