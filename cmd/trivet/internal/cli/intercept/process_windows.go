package intercept

import (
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
