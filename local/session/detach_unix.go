//go:build unix

package session

import (
	"os"
	"syscall"
)

// terminate asks p to exit.
func terminate(p *os.Process) error { return p.Signal(syscall.SIGTERM) }
