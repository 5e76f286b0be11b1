//go:build linux

package devenv

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/prometheus/procfs"
	"google.golang.org/grpc/codes"

	"trivet/dev/launch"
	"trivet/internal/devdir"
	"trivet/internal/errs"
)

// A Process is what a PID file of [Env.Supervise] names.
type Process struct {
	PID  int
	name string
	// rootDir is the directory of the PID file if it is the state of a [Root].
	rootDir string
}

// FindProcess returns the named process of the environment that the calling user runs in dir.
func FindProcess(dir, name string) (p Process, err error) {
	// The PID files of a cluster that has crashed may name any process.
	if !devdir.IsRunning(dir) {
		return p, errs.Errorf(codes.NotFound, "no cluster is running in %s", dir).WithHint("start trivet dev, or set --dir")
	}
	if err := devdir.Check(dir); err != nil {
		return p, err
	}
	p.name = name
	p.PID, err = launch.ReadPIDFile(filepath.Join(dir, name+".pid"))
	link, _ := os.Readlink(filepath.Join(dir, devdir.RootLink)) // there is none without sudo
	// The user can change the link, so it only chooses among this user's directories in rootStates.
	if state := filepath.Base(link); errors.Is(err, fs.ErrNotExist) && strings.HasPrefix(state, rootStatePrefix(os.Getuid())) {
		p.rootDir = filepath.Join(rootStates, state)
		p.PID, err = launch.ReadPIDFile(filepath.Join(p.rootDir, name+".pid"))
	}
	if errors.Is(err, fs.ErrNotExist) {
		return p, errs.Errorf(codes.NotFound, "the cluster has no running process %q", name).
			WithHint("name a server such as server-1, node-1, or a part of the shop")
	}
	return p, err
}

// IsFromRoot reports whether only root can have written the PID. Otherwise, it deserves no more
// privileges than its user has.
func (p Process) IsFromRoot() bool { return p.rootDir != "" }

// Signal sends sig, unless the PID has come to mean another process.
func (p Process) Signal(sig syscall.Signal) error {
	process, err := os.FindProcess(p.PID) // from here on, the PID cannot be reused
	if err != nil {
		return err
	}
	defer func() { _ = process.Release() }()
	// A Root that was killed leaves its files. Only root can open its lock.
	isLeftover := p.IsFromRoot() && os.Geteuid() == 0 && !devdir.IsRunning(p.rootDir)
	if isLeftover || !p.hasOwnArguments() {
		return errs.Errorf(codes.FailedPrecondition, "%s.pid names process %d, which is not the cluster's %[1]s", p.name, p.PID).
			WithHint("restart trivet dev")
	}
	if err := process.Signal(sig); err != nil {
		return fmt.Errorf("signal %s: %w", p.name, err)
	}
	return nil
}

// hasOwnArguments reports whether the process has a command line that an Env gives to p.name.
func (p Process) hasOwnArguments() bool {
	proc, err := procfs.NewProc(p.PID)
	if err != nil {
		return false
	}
	args, _ := proc.CmdLine() // empty if it has ended
	return len(args) > 3 && (args[1] == "sample" || (args[2] == "--config" && filepath.Base(args[3]) == p.name+".yaml"))
}
