package session

import (
	"os"
)

// terminate kills p. Windows has no equivalent of sending SIGTERM.
func terminate(p *os.Process) error { return p.Kill() }
