//go:build unix

package detach

import (
	"os"
	"syscall"
)

// terminate asks p to exit.
func terminate(p *os.Process) error { return p.Signal(syscall.SIGTERM) }

// ProcAttr starts a process without a controlling terminal.
func ProcAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }
