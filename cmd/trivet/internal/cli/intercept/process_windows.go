package intercept

import (
	"errors"
	"os"
	"syscall"

	"golang.org/x/sys/windows"
)

// forwardedSignals are caught so that trivet outlives the user's command. Windows
// cannot forward them, but the console delivers them to both processes.
var forwardedSignals = []os.Signal{os.Interrupt, syscall.SIGTERM}

// terminate kills p. Windows has no equivalent of sending SIGTERM.
func terminate(p *os.Process) error { return p.Kill() }

// detachedProcAttr starts a process without a console.
func detachedProcAttr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{CreationFlags: windows.CREATE_NEW_PROCESS_GROUP | windows.DETACHED_PROCESS}
}

// isForeground is true because the console sends Ctrl-C to all of its processes.
func isForeground() bool { return true }

// isBrokenPipe reports whether a write failed because its pipe was closed.
func isBrokenPipe(err error) bool {
	return errors.Is(err, windows.ERROR_BROKEN_PIPE) || errors.Is(err, windows.ERROR_NO_DATA)
}
