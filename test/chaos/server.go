package chaos

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"

	"github.com/prometheus/procfs"

	"trivet/internal/fault"
	"trivet/internal/fsutil"
	"trivet/internal/launch"
)

// A Server is a member of the cluster under test, running or not.
type Server struct {
	*launch.Process
	// Index is the server's position in Cluster.Servers.
	Index int
	// Address is the server's address on the simulated network.
	Address string
	// Data is the mount point of the server's tmpfs disk.
	Data string
	// Faults is the file from which the server reads injected faults.
	Faults string
}

// Kill kills the server. It returns an error if the server had already exited, so
// that a crash is not mistaken for the injected fault.
func (s *Server) Kill() error {
	if err := s.Process.Kill(); err != nil {
		return err
	}
	state := s.ExitState()
	if status, ok := state.Sys().(syscall.WaitStatus); !ok || status.Signal() != syscall.SIGKILL {
		return fmt.Errorf("kill %s: process had already exited: %s", s.Name, state)
	}
	return nil
}

// stopped says whether the kernel has the process stopped.
func (s *Server) stopped() bool {
	proc, err := procfs.NewProc(s.PID())
	if err != nil {
		return false
	}
	stat, err := proc.Stat()
	return err == nil && stat.State == "T"
}

// Disturb replaces the faults that the server has from inside.
func (s *Server) Disturb(f fault.Faults) error {
	if f == (fault.Faults{}) {
		if err := os.Remove(s.Faults); err != nil && !errors.Is(err, os.ErrNotExist) {
			return err
		}
		return nil
	}
	raw, err := json.Marshal(f)
	if err != nil {
		return err
	}
	return fsutil.WriteFile(s.Faults, raw, 0o600)
}

// forgetSeen makes Seen tell only of what is still to come.
func (s *Server) forgetSeen() error {
	if err := os.Remove(s.Faults + fault.SeenSuffix); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return nil
}

// Seen reads what the server says it was disturbed by; it is empty when it was
// not since forgetSeen.
func (s *Server) Seen() (fault.Seen, error) {
	var seen fault.Seen
	raw, err := os.ReadFile(s.Faults + fault.SeenSuffix)
	if errors.Is(err, os.ErrNotExist) {
		return seen, nil
	}
	if err == nil {
		err = json.Unmarshal(raw, &seen)
	}
	return seen, err
}

// dataDir is the server's data directory, below the root of its disk.
func (s *Server) dataDir() string { return filepath.Join(s.Data, dataSubdir) }

// raftDir is where the server keeps its log and its snapshots.
func (s *Server) raftDir() string { return filepath.Join(s.dataDir(), "raft") }
