package sandbox

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"

	"trivet/internal/timing/retry"
)

// joinSocket is the file in a sandbox's directory at which supervisors join it. The sandbox
// sends the name and the descriptor of each namespace. The supervisor starts the command
// and answers with the descriptor for its seccomp notifications, or the cause of having none.
const joinSocket = "join"

// namespaces lists the user namespace first, because it grants the right to join the other namespaces.
var namespaces = []string{"user", "net", "mnt"}

// serveJoins returns when s.joins is closed.
func (s *Sandbox) serveJoins(ctx context.Context) {
	for {
		conn, err := s.joins.Accept()
		if err != nil {
			if retry.Sleep(ctx, scanInterval) != nil {
				return
			}
			continue // probably out of descriptors
		}
		s.wg.Go(func() {
			if err := s.serveCommand(ctx, wrapControl(conn)); err != nil {
				s.cfg.Network.Warn(err)
			}
		})
	}
}

// serveCommand returns when the command and its descendants have exited, or ctx is done.
func (s *Sandbox) serveCommand(ctx context.Context, c *control) error {
	defer c.conn.Close()
	defer context.AfterFunc(ctx, func() { _ = c.conn.Close() })()
	// A launcher may have opened a port only to see that it is free for the command.
	_ = s.mirror.update()
	defer s.mirror.expectChange() // the command's ports end with it
	for _, name := range namespaces {
		fd, err := unix.Open(fmt.Sprintf("/proc/%d/ns/%s", s.holder.cmd.Process.Pid, name), unix.O_RDONLY|unix.O_CLOEXEC, 0)
		if err != nil {
			return fmt.Errorf("open the %s namespace for a command: %w", name, err)
		}
		if c.send(name, fd) != nil {
			return nil // the supervisor has died
		}
	}
	var cause syscall.Errno
	notifications, _ := c.receive(&cause) // fails if the command has not started, or is nested
	if cause != 0 {
		s.mirror.unfiltered.Store(true)
		return fmt.Errorf("a new port of localhost takes up to %v to work between the command and other programs: "+
			"seccomp notification: %w", scanInterval, cause)
	}
	if notifications == noFD {
		return nil
	}
	defer unix.Close(notifications)
	return s.serveCalls(ctx, notifications)
}

// launch is the [trivet/local/runsession/proctree.Launcher] for the sandbox in dir.
func launch(dir, path string, args, env []string) (pid int, err error) {
	conn, err := net.Dial("unixpacket", filepath.Join(dir, joinSocket))
	if err != nil {
		return 0, fmt.Errorf("join the session: %w", err)
	}
	defer conn.Close()
	c := wrapControl(conn)
	var setns []int
	for range namespaces {
		var name string
		fd, err := c.receive(&name)
		if err != nil {
			return 0, fmt.Errorf("join the session: %w", err)
		}
		defer unix.Close(fd)
		// Root shares the user namespace, and a nested command all of them.
		var own, theirs unix.Stat_t
		if errors.Join(unix.Stat("/proc/self/ns/"+name, &own), unix.Fstat(fd, &theirs)) != nil || own.Ino != theirs.Ino {
			setns = append(setns, fd)
		}
	}
	if len(setns) == 0 {
		return syscall.ForkExec(path, args, &syscall.ProcAttr{
			Env:   env,
			Files: []uintptr{0, 1, 2},
			Sys:   &syscall.SysProcAttr{Pdeathsig: unix.SIGKILL},
		})
	}
	pid, report, err := startChild(setns, path, args, env)
	if err != nil {
		return 0, err
	}
	if report.lostDir {
		fmt.Fprintln(os.Stderr, "warning: the working directory is inaccessible; the command starts in /")
	}
	_ = c.send(report.filterErr, report.notifications) // if the sandbox has ended, so will the command
	return pid, nil
}

// A child holds the arguments of the system calls between fork and exec.
type child struct {
	namespaces []int
	dirFD      int
	dir, path  *byte
	args, env  []*byte
	filter     *unix.SockFprog // nil if the kernel is too old
	report     *childReport
}

// A childReport is in memory that the child shares with its parent.
type childReport struct {
	joinErr, filterErr, execErr syscall.Errno
	notifications               int
	lostDir                     bool
}

// startChild is like [syscall.ForkExec], which cannot join namespaces. Only a process with
// one thread may join a user namespace, and a Go program is one only between fork and exec.
func startChild(namespaces []int, path string, args, env []string) (int, childReport, error) {
	c := &child{namespaces: namespaces}
	// A working directory can be usable although its path is not, or neither may be.
	dir, _ := os.Getwd()
	c.dirFD, _ = unix.Open(".", unix.O_PATH|unix.O_CLOEXEC, 0)
	defer unix.Close(c.dirFD)
	var failures [5]error
	var shared []byte
	c.dir, failures[0] = syscall.BytePtrFromString(dir)
	c.path, failures[1] = syscall.BytePtrFromString(path)
	c.args, failures[2] = syscall.SlicePtrFromStrings(args)
	c.env, failures[3] = syscall.SlicePtrFromStrings(env)
	shared, failures[4] = unix.Mmap(noFD, 0, os.Getpagesize(), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED|unix.MAP_ANONYMOUS)
	if err := errors.Join(failures[:]...); err != nil {
		return 0, childReport{}, err
	}
	defer func() { _ = unix.Munmap(shared) }()
	c.report = (*childReport)(unsafe.Pointer(&shared[0]))
	c.report.notifications = noFD
	c.filter, c.report.filterErr = buildFilter()
	// This fails, but first restores the limit on open files that the Go runtime has raised.
	_ = syscall.Exec("", nil, nil)

	pid, errno := c.fork()
	runtime.KeepAlive(c)
	switch report := *c.report; {
	case errno != 0:
		return 0, report, os.NewSyscallError("clone", errno)
	case report.joinErr != 0:
		return 0, report, fmt.Errorf("join the session, which is impossible from inside another: %w", report.joinErr)
	case report.execErr != 0:
		return 0, report, report.execErr
	default:
		return int(pid), report, nil
	}
}

// The runtime keeps these hooks of package syscall for other packages; see
// go.dev/issue/67401. They block signals during a fork, and reset them in the child.

//go:linkname beforeFork syscall.runtime_BeforeFork
func beforeFork()

//go:linkname afterFork syscall.runtime_AfterFork
func afterFork()

//go:linkname afterForkInChild syscall.runtime_AfterForkInChild
func afterForkInChild()

// fork returns once the child has called exec or failed. Until then, the two share their
// descriptors. The child has no runtime, so it must neither allocate nor grow its stack.
//
//go:norace
//go:noinline
func (c *child) fork() (uintptr, syscall.Errno) {
	beforeFork()
	pid, _, errno := syscall.RawSyscall6(unix.SYS_CLONE, unix.CLONE_VFORK|unix.CLONE_FILES|uintptr(unix.SIGCHLD), 0, 0, 0, 0, 0)
	if pid != 0 || errno != 0 {
		afterFork()
		return pid, errno
	}
	c.exec()
	for {
		_, _, _ = syscall.RawSyscall6(unix.SYS_EXIT_GROUP, 1, 0, 0, 0, 0, 0)
	}
}

// exec returns only if it fails. The capabilities that come with the user namespace end
// with execve.
//
//go:norace
//go:nosplit
func (c *child) exec() {
	r := c.report
	for _, fd := range c.namespaces {
		_, _, r.joinErr = syscall.RawSyscall6(unix.SYS_SETNS, uintptr(fd), 0, 0, 0, 0, 0)
		if r.joinErr != 0 {
			return
		}
	}
	if _, _, errno := syscall.RawSyscall6(unix.SYS_CHDIR, uintptr(unsafe.Pointer(c.dir)), 0, 0, 0, 0, 0); errno != 0 {
		_, _, errno = syscall.RawSyscall6(unix.SYS_FCHDIR, uintptr(c.dirFD), 0, 0, 0, 0, 0)
		r.lostDir = errno != 0
	}
	if c.filter != nil {
		// Without SPEC_ALLOW, some kernels would slow the command down with mitigations.
		const flags = unix.SECCOMP_FILTER_FLAG_NEW_LISTENER | unix.SECCOMP_FILTER_FLAG_SPEC_ALLOW
		fd, _, errno := syscall.RawSyscall6(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
			flags|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, uintptr(unsafe.Pointer(c.filter)), 0, 0, 0)
		if errno == unix.EINVAL { // before Linux 5.19, a signal can interrupt a call that is being held
			fd, _, errno = syscall.RawSyscall6(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
				flags, uintptr(unsafe.Pointer(c.filter)), 0, 0, 0)
		}
		r.notifications, r.filterErr = int(fd), errno // noFD after an error
	}
	_, _, _ = syscall.RawSyscall6(unix.SYS_PRCTL, unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0, 0)
	afterForkInChild()
	_, _, r.execErr = syscall.RawSyscall6(unix.SYS_EXECVE,
		uintptr(unsafe.Pointer(c.path)), uintptr(unsafe.Pointer(&c.args[0])), uintptr(unsafe.Pointer(&c.env[0])), 0, 0, 0)
}
