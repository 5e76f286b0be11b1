package node

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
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
	"trivet/node/supervisor"
)

const (
	// upgradeEnv passes a JSON upgradeHeader to the new binary.
	upgradeEnv = "TRIVET_NODE_INHERITANCE"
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
	Preflight bool `json:"trial,omitempty"`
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
	Supervisor supervisor.State `json:"holder"`
	Files      []int            `json:"files"`
	Lock       int              `json:"lock"`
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
	in := new(upgradeHeader)
	if err := json.Unmarshal([]byte(text), in); err != nil {
		return nil, fmt.Errorf("read %s: %w", upgradeEnv, err)
	}
	if in.Preflight {
		return in, nil
	}
	f := os.NewFile(uintptr(in.File), "inheritance")
	defer f.Close()
	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return nil, fmt.Errorf("read upgrade state: %w", err)
	}
	if err := json.NewDecoder(f).Decode(&in.upgradeState); err != nil {
		return nil, fmt.Errorf("read upgrade state: %w", err)
	}
	for _, fd := range in.Files {
		unix.CloseOnExec(fd)
		in.files = append(in.files, os.NewFile(uintptr(fd), "inherited"))
	}
	return in, nil
}

// checkCompatible returns an error if switching to this binary and cfg requires a
// restart.
func (in *upgradeHeader) checkCompatible(cfg *Config) error {
	var why string
	switch {
	case in.Version != supervisor.StateVersion || in.Protocol != ipc.Version:
		why = "incompatible state or IPC version"
	case in.Name != cfg.Name:
		why = "name has changed"
	case in.StateDir != cfg.StateDir:
		why = "stateDir has changed"
	case in.Steal != cfg.Steal:
		why = "steal has changed"
	default:
		return nil
	}
	return errs.New(codes.FailedPrecondition, "UPGRADE_NEEDS_RESTART", "cannot upgrade in place: %s", why).
		WithHint("restart the node; this closes its connections")
}

// daemon holds the process-wide resources around a Supervisor.
type daemon struct {
	cfg    *Config
	logger *slog.Logger
	lock   *os.File
	// admin is nil if the admin listener is disabled.
	admin net.Listener
	// binary is the path to execute on upgrade.
	binary string
	// upgraded is set if this binary was started by an upgrade.
	upgraded bool
	kept     []*kept
}

// acquireState locks the state directory or, after an upgrade, adopts the inherited
// lock and admin listener.
func (u *daemon) acquireState(from *upgradeHeader) (err error) {
	if u.binary, err = binaryPath(); err != nil {
		return err
	}
	if from == nil {
		if err := u.cfg.makeStateDir(); err != nil {
			return err
		}
		u.lock, err = lockState(u.cfg.StateDir)
		return err
	}
	u.upgraded = true
	unix.CloseOnExec(from.Lock)
	u.lock = os.NewFile(uintptr(from.Lock), "lock")
	if len(from.Admin) == 0 {
		return nil
	}
	unix.CloseOnExec(from.Admin[0])
	f := os.NewFile(uintptr(from.Admin[0]), "admin listener")
	defer f.Close()
	if from.AdminAddress == u.cfg.Admin {
		u.admin, err = net.FileListener(f)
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

// upgrade re-executes the binary in this process. It returns only on failure.
func (u *daemon) upgrade(ctx context.Context, h *supervisor.Supervisor) error {
	in := upgradeHeader{
		Version: supervisor.StateVersion, Protocol: ipc.Version, Name: u.cfg.Name, StateDir: u.cfg.StateDir, Steal: u.cfg.Steal,
	}
	u.logger.Info("upgrading node", "program", u.binary)
	if err := u.preflight(ctx, in); err != nil {
		return err
	}
	for _, k := range u.kept {
		k.stop()
		defer k.start(ctx)
	}
	return h.Handover(func(s supervisor.State, files []*os.File) error { return u.execBinary(in, s, files) })
}

// preflight runs the new binary as a child to validate the configuration,
// credentials and workloads.
func (u *daemon) preflight(ctx context.Context, in upgradeHeader) error {
	in.Preflight = true
	env, err := in.environment()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, preflightTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, u.binary, os.Args[1:]...)
	cmd.Env = env
	output := new(tailBuffer)
	cmd.Stdout, cmd.Stderr = output, output
	err = cmd.Run()
	if err == nil && !strings.Contains(output.String(), preflightOK) {
		err = errors.New("not a trivet node")
	}
	if err != nil {
		return errs.New(codes.FailedPrecondition, "UPGRADE_REFUSED", "preflight of %s failed: %w: %s", u.binary, err, output).
			WithHint("fix the reported problem and retry; the node is still running")
	}
	return nil
}

func (in *upgradeHeader) environment() ([]string, error) {
	text, err := json.Marshal(in)
	if err != nil {
		return nil, fmt.Errorf("encode upgrade header: %w", err)
	}
	return append(os.Environ(), upgradeEnv+"="+string(text)), nil
}

// execBinary executes the new binary, passing it s and files.
func (u *daemon) execBinary(in upgradeHeader, s supervisor.State, files []*os.File) (err error) {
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
	e.Lock = inherit(u.lock)
	if ln, ok := u.admin.(syscall.Conn); ok {
		e.Admin, e.AdminAddress = []int{inherit(ln)}, u.cfg.Admin
	}
	if err != nil {
		return fmt.Errorf("pass descriptors to new binary: %w", err)
	}
	stateFile, err := e.writeMemfd()
	if err != nil {
		return err
	}
	defer stateFile.Close()
	in.File = inherit(stateFile)
	env, err := in.environment()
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
	u.logger.Info("executing new binary")
	return fmt.Errorf("execute %s: %w", u.binary, syscall.Exec(u.binary, os.Args, env))
}

// writeMemfd returns an in-memory file that holds e as JSON.
func (e *upgradeState) writeMemfd() (*os.File, error) {
	fd, err := unix.MemfdCreate("inheritance", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create upgrade state file: %w", err)
	}
	f := os.NewFile(uintptr(fd), "inheritance")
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
type tailBuffer struct{ bytes.Buffer }

// Write implements io.Writer.
func (t *tailBuffer) Write(p []byte) (int, error) {
	n, err := t.Buffer.Write(p)
	if extra := t.Len() - maxPreflightOutput; extra > 0 {
		t.Next(extra)
	}
	return n, err
}

// String returns the content on a single line.
func (t *tailBuffer) String() string { return strings.Join(strings.Fields(t.Buffer.String()), " ") }
