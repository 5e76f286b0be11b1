//go:build unix

package hostsfile

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	// inherited replaces the path of the socket in the arguments of a helper whose standard
	// input is the connection.
	inherited = "-"
	// fdVariable tells a detached session which descriptor leads to its helper.
	fdVariable = "TRIVET_HOSTS_HELPER"
)

func lockDir() string { return "/var/run/trivet-hosts" }

// ShareHelper starts a helper for cmd, whose call of [StartHelper] has no terminal to ask on. Call release
// once cmd has started.
func ShareHelper(ctx context.Context, cmd *exec.Cmd, policy Policy, stderr io.Writer) (release func(), err error) {
	conn, err := launch(ctx, policy, stderr)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	file, err := conn.(*net.UnixConn).File()
	if err != nil {
		return nil, err
	}
	const firstExtraFile = 3
	cmd.Env = append(cmd.Environ(), fmt.Sprint(fdVariable, "=", firstExtraFile+len(cmd.ExtraFiles)))
	cmd.ExtraFiles = append(cmd.ExtraFiles, file)
	return func() { _ = file.Close() }, nil
}

// shared is the connection that the parent's [ShareHelper] has passed on, until it is used.
var shared atomic.Pointer[os.File]

// acceptShared keeps that connection from the programs that this process runs, such as a
// credential plug-in.
func acceptShared() {
	if fd, err := strconv.Atoi(os.Getenv(fdVariable)); err == nil {
		_ = os.Unsetenv(fdVariable)
		syscall.CloseOnExec(fd)
		shared.Store(os.NewFile(uintptr(fd), "helper"))
	}
}

// launch returns the connection to a new helper. sudo passes on no descriptors, so the helper
// connects to a socket that only this user and root can reach.
func launch(ctx context.Context, policy Policy, stderr io.Writer) (net.Conn, error) {
	if file := shared.Swap(nil); file != nil {
		defer file.Close()
		return net.FileConn(file)
	}
	exe, err := os.Executable()
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("/tmp", "trivet-hosts-") // $TMPDIR may be too long for a socket
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	ln, err := net.ListenUnix("unix", &net.UnixAddr{Name: filepath.Join(dir, "socket")})
	if err != nil {
		return nil, err
	}
	defer ln.Close()
	args := slices.Concat(elevation(), []string{exe, command, ln.Addr().String()}, encodePolicy(policy))
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Stderr = stderr
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // sudo then restores the terminal
	cmd.WaitDelay = connectTimeout
	if cmd.Err != nil {
		return nil, fmt.Errorf("editing %s needs root, and sudo is not installed", Path())
	}
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("editing %s needs root, and %s has failed: %w", Path(), filepath.Base(args[0]), err)
	}
	_ = ln.SetDeadline(time.Now().Add(connectTimeout))
	return ln.Accept()
}

// elevation returns the words that make a command line run as root.
func elevation() []string {
	if os.Geteuid() == 0 {
		return nil
	}
	args := []string{"sudo", "-p", "trivet adds the cluster's names to " + Path() + ". Password for %p: "}
	if os.Getenv("SUDO_ASKPASS") != "" {
		args = append(args, "-A")
	}
	return append(args, "--")
}

// connect returns the helper's connection to its session. The process that sudo has started
// passes it to a second one and returns nil, so that sudo lets go of the terminal.
func connect(path string, policy []string) (net.Conn, error) {
	if path == inherited {
		return net.FileConn(os.Stdin)
	}
	conn, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: path})
	if err != nil {
		return nil, err
	}
	file, err := conn.File()
	if err != nil {
		return nil, err
	}
	exe, err := os.Executable()
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(exe, append([]string{command, inherited}, policy...)...)
	cmd.Stdin, cmd.Dir, cmd.Env = file, "/", []string{}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // it must outlast Ctrl-C and the terminal
	return nil, cmd.Start()
}
