package runsession

import (
	"os"
)

// terminate kills p. Windows has no equivalent of sending SIGTERM.
func terminate(p *os.Process) error { return p.Kill() }

// claimLog returns an empty file, unless a process still writes to it.
func claimLog(path string) (*os.File, error) {
	_ = os.Remove(path) // fails while it is open
	return os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY|os.O_APPEND, 0o600)
}
