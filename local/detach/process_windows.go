package detach

import (
	"os"
	"syscall"

	"golang.org/x/sys/windows"
)

// terminate kills p. Windows has no equivalent of sending SIGTERM.
func terminate(p *os.Process) error { return p.Kill() }

// ProcAttr starts a process with a hidden console. Without any, each program that it
// runs, such as a credential plug-in, would open a window.
func ProcAttr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{CreationFlags: windows.CREATE_NEW_PROCESS_GROUP | windows.CREATE_NO_WINDOW}
}
