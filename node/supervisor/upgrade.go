//go:build linux

package supervisor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/ipc"
)

const (
	// upgradeEnv passes a JSON upgradeHeader to the new binary.
	upgradeEnv = "TRIVET_NODE_UPGRADE"
	// preflightTimeout bounds the new binary's dry run.
	preflightTimeout = time.Minute
	// preflightOK is printed by a successful dry run. Exit status 0 is not enough,
	// since the binary might not be trivet.
	preflightOK = "upgrade preflight passed"
	// maxPreflightOutput is how many trailing bytes of its output are kept.
	maxPreflightOutput = 2 << 10
)

// upgradeHeader describes the running node to the binary that replaces it.
type upgradeHeader struct {
	// Preflight requests a dry run, in which no state is passed.
	Preflight bool `json:"preflight,omitempty"`
	// Version is StateVersion and Protocol is ipc.Version. They and the settings
	// below cannot change in an upgrade.
	Version  int    `json:"version"`
	Protocol int    `json:"protocol"`
	Name     string `json:"name"`
	StateDir string `json:"stateDir"`
	Steal    string `json:"steal"`
	// File is the descriptor of a memfd that holds the upgradeState.
	File int `json:"file,omitempty"`

	upgradeState `json:"-"`
}

// upgradeState is the state that may be too large for the environment. Integers are
// descriptors, except in Supervisor, where they index Files.
type upgradeState struct {
	Supervisor State `json:"supervisor"`
	Files      []int `json:"files"`
	Lock       int   `json:"lock"`
	// Admin is the listener at AdminAddress, if there is one.
	Admin        []int  `json:"admin,omitempty"`
	AdminAddress string `json:"adminAddress,omitempty"`

	files []*os.File
}

// readUpgradeHeader returns the state passed by the previous binary, or nil on a
// normal start.
func readUpgradeHeader() (*upgradeHeader, error) {
	text, ok := os.LookupEnv(upgradeEnv)
	if !ok {
		return nil, nil
	}
	// Children must not inherit the variable.
	if err := os.Unsetenv(upgradeEnv); err != nil {
		return nil, err
	}
	hdr := new(upgradeHeader)
	if err := json.Unmarshal([]byte(text), hdr); err != nil {
		return nil, fmt.Errorf("read %s: %w", upgradeEnv, err)
	}
	if hdr.Preflight {
		return hdr, nil
	}
	f := os.NewFile(uintptr(hdr.File), "upgrade-state")
	defer f.Close()
	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return nil, fmt.Errorf("read upgrade state: %w", err)
	}
	if err := json.NewDecoder(f).Decode(&hdr.upgradeState); err != nil {
		return nil, fmt.Errorf("read upgrade state: %w", err)
	}
	for _, fd := range hdr.Files {
		unix.CloseOnExec(fd)
		hdr.files = append(hdr.files, os.NewFile(uintptr(fd), "inherited"))
	}
	return hdr, nil
}

// checkCompatible returns an error if switching to this binary and cfg requires a
// restart.
func (hdr *upgradeHeader) checkCompatible(cfg *DaemonConfig) error {
	var reason string
	switch {
	case hdr.Version != StateVersion || hdr.Protocol != ipc.Version:
		reason = "incompatible state or IPC version"
	case hdr.Name != cfg.Name:
		reason = "name has changed"
	case hdr.StateDir != cfg.StateDir:
		reason = "stateDir has changed"
	case hdr.Steal != cfg.Steal:
		reason = "steal has changed"
	default:
		return nil
	}
	return errs.New(codes.FailedPrecondition, "UPGRADE_NEEDS_RESTART", "cannot upgrade in place: %s", reason).
		WithHint("restart the node (on Kubernetes, delete its old pod); this closes its connections")
}

// acquireState locks the state directory or, after an upgrade, adopts the inherited
// lock and admin listener.
func (d *daemon) acquireState(from *upgradeHeader) (err error) {
	d.binary, err = binaryPath()
	if err != nil {
		return err
	}
	if from == nil {
		if err := os.MkdirAll(d.cfg.StateDir, 0o700); err != nil {
			return fmt.Errorf("create state directory: %w", err)
		}
		if d.cfg.Instance == "" { // an instance locks it for each term
			d.lock, err = lockState(d.cfg.StateDir)
		}
		return err
	}
	d.upgraded = true
	unix.CloseOnExec(from.Lock)
	d.lock = os.NewFile(uintptr(from.Lock), "lock")
	if len(from.Admin) == 0 {
		return nil
	}
	unix.CloseOnExec(from.Admin[0])
	f := os.NewFile(uintptr(from.Admin[0]), "admin listener")
	defer f.Close()
	if from.AdminAddress == d.cfg.Admin {
		d.admin, err = net.FileListener(f)
	}
	return err
}

// binaryPath returns the path that this process was started by. Symbolic links are
// not resolved, because an upgrade may retarget them.
func binaryPath() (string, error) {
	path, err := exec.LookPath(os.Args[0])
	if err == nil {
		return filepath.Abs(path)
	}
	return os.Executable()
}

func (d *daemon) header() upgradeHeader {
	return upgradeHeader{Version: StateVersion, Protocol: ipc.Version, Name: d.cfg.Name, StateDir: d.cfg.StateDir, Steal: d.cfg.Steal}
}

// upgrade re-executes the binary in this process. It returns only on failure.
func (d *daemon) upgrade(ctx context.Context, sup *Supervisor) error {
	if d.cfg.Instance != "" {
		return errors.New("a node with an instance ID is upgraded by starting another instance")
	}
	hdr := d.header()
	d.logger.Info("upgrading node", "binary", d.binary)
	if err := d.preflight(ctx, hdr); err != nil {
		return err
	}
	return sup.Handover(func(s State, files []*os.File) error { return d.execBinary(hdr, s, files) })
}

// preflight runs the new binary as a child to validate the configuration,
// credentials and workloads.
func (d *daemon) preflight(ctx context.Context, hdr upgradeHeader) error {
	hdr.Preflight = true
	env, err := hdr.environment()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, preflightTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, d.binary, os.Args[1:]...)
	cmd.Env = env
	output := new(tailBuffer)
	cmd.Stdout, cmd.Stderr = output, output
	err = cmd.Run()
	if err == nil && !strings.Contains(output.String(), preflightOK) {
		err = errors.New("not a trivet node")
	}
	if err != nil {
		return errs.Errorf(codes.FailedPrecondition, "preflight of %s failed: %w: %s", d.binary, err, output).
			WithHint("fix the reported problem and retry; the node is still running")
	}
	return nil
}

func (hdr *upgradeHeader) environment() ([]string, error) {
	text, err := json.Marshal(hdr)
	if err != nil {
		return nil, fmt.Errorf("encode upgrade header: %w", err)
	}
	return append(os.Environ(), upgradeEnv+"="+string(text)), nil
}

// execBinary executes the new binary, passing it s and files.
func (d *daemon) execBinary(hdr upgradeHeader, s State, files []*os.File) (err error) {
	e := upgradeState{Supervisor: s}
	var inherited []int
	defer func() {
		for _, fd := range inherited {
			unix.CloseOnExec(fd)
		}
	}()
	inherit := func(c syscall.Conn) int {
		fd, fdErr := descriptor(c)
		if fdErr == nil {
			inherited = append(inherited, fd)
		}
		err = errors.Join(err, fdErr)
		return fd
	}
	for _, f := range files {
		e.Files = append(e.Files, inherit(f))
	}
	e.Lock = inherit(d.lock)
	if ln, ok := d.admin.(syscall.Conn); ok {
		e.Admin, e.AdminAddress = []int{inherit(ln)}, d.cfg.Admin
	}
	if err != nil {
		return fmt.Errorf("pass descriptors to new binary: %w", err)
	}
	stateFile, err := e.writeMemfd()
	if err != nil {
		return err
	}
	defer stateFile.Close()
	hdr.File = inherit(stateFile)
	env, err := hdr.environment()
	if err != nil {
		return err
	}
	// A concurrent fork would leak the descriptors to its child.
	syscall.ForkLock.Lock()
	defer syscall.ForkLock.Unlock()
	for _, fd := range inherited {
		if _, err := unix.FcntlInt(uintptr(fd), unix.F_SETFD, 0); err != nil {
			return fmt.Errorf("pass descriptors to new binary: %w", err)
		}
	}
	// These signals would kill the new binary before it installs its handlers.
	signal.Ignore(syscall.SIGHUP, syscall.SIGUSR1, syscall.SIGUSR2)
	d.logger.Info("executing new binary")
	return fmt.Errorf("execute %s: %w", d.binary, syscall.Exec(d.binary, os.Args, env))
}

// writeMemfd returns an in-memory file that holds e as JSON.
func (e *upgradeState) writeMemfd() (*os.File, error) {
	fd, err := unix.MemfdCreate("upgrade-state", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create upgrade state file: %w", err)
	}
	f := os.NewFile(uintptr(fd), "upgrade-state")
	if err := json.NewEncoder(f).Encode(e); err != nil {
		return nil, errors.Join(fmt.Errorf("write upgrade state: %w", err), f.Close())
	}
	return f, nil
}

// descriptor returns c's file descriptor without making it blocking.
func descriptor(c syscall.Conn) (int, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return -1, err
	}
	n := -1
	err = raw.Control(func(fd uintptr) { n = int(fd) })
	return n, err
}

// tailBuffer keeps the last maxPreflightOutput bytes written to it.
type tailBuffer struct{ buf bytes.Buffer }

// Write implements io.Writer.
func (t *tailBuffer) Write(p []byte) (int, error) {
	n, err := t.buf.Write(p)
	if extra := t.buf.Len() - maxPreflightOutput; extra > 0 {
		t.buf.Next(extra)
	}
	return n, err
}

// String returns the content on a single line.
func (t *tailBuffer) String() string { return strings.Join(strings.Fields(t.buf.String()), " ") }
