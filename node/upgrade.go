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
	// inheritanceVariable is how a program that takes another one's place in the
	// process learns of what is there. It has an inheritance.
	inheritanceVariable = "TRIVET_NODE_INHERITANCE"
	// trialTime bounds the trial of the program that is to take over.
	trialTime = time.Minute
	// trialPassed is what the program says that could go on: one that is no node may end well,
	// too.
	trialPassed = "this node can go on"
	// maxSaid bounds what is kept of what it says.
	maxSaid = 2 << 10
)

// inheritance is what one program of the node leaves to the next.
type inheritance struct {
	// Trial: nothing is left yet. The program says whether it could go on.
	Trial bool `json:"trial,omitempty"`
	// Version and Protocol are those of the state and of the conversation with traffic
	// processes, the others are what cannot change.
	Version  int    `json:"version"`
	Protocol int    `json:"protocol"`
	Name     string `json:"name"`
	StateDir string `json:"stateDir"`
	Steal    string `json:"steal"`
	// File is the descriptor of an estate.
	File int `json:"file,omitempty"`

	estate `json:"-"`
}

// estate is the rest, which may be long. All numbers are descriptors but those in Holder,
// which are places in Files.
type estate struct {
	Holder supervisor.State `json:"holder"`
	Files  []int            `json:"files"`
	Lock   int              `json:"lock"`
	// Admin is the listener at AdminAddress, if there is one.
	Admin        []int  `json:"admin,omitempty"`
	AdminAddress string `json:"adminAddress,omitempty"`

	files []*os.File
}

// inherited returns what another program has left in this process, nil if none has.
func inherited() (*inheritance, error) {
	text, ok := os.LookupEnv(inheritanceVariable)
	if !ok {
		return nil, nil
	}
	// The processes that this one starts inherit nothing.
	if err := os.Unsetenv(inheritanceVariable); err != nil {
		return nil, err
	}
	in := new(inheritance)
	if err := json.Unmarshal([]byte(text), in); err != nil {
		return nil, fmt.Errorf("read %s: %w", inheritanceVariable, err)
	}
	if in.Trial {
		return in, nil
	}
	f := os.NewFile(uintptr(in.File), "inheritance")
	defer f.Close()
	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return nil, fmt.Errorf("read what the program before has left: %w", err)
	}
	if err := json.NewDecoder(f).Decode(&in.estate); err != nil {
		return nil, fmt.Errorf("read what the program before has left: %w", err)
	}
	for _, fd := range in.Files {
		unix.CloseOnExec(fd)
		in.files = append(in.files, os.NewFile(uintptr(fd), "inherited"))
	}
	return in, nil
}

// fits says whether a node with this configuration can go on as the one before.
func (in *inheritance) fits(cfg *Config) error {
	var why string
	switch {
	case in.Version != supervisor.StateVersion || in.Protocol != ipc.Version:
		why = "this program does not understand what the one that runs would leave it"
	case in.Name != cfg.Name:
		why = "name has changed"
	case in.StateDir != cfg.StateDir:
		why = "stateDir has changed"
	case in.Steal != cfg.Steal:
		why = "steal has changed"
	default:
		return nil
	}
	return errs.New(codes.FailedPrecondition, "UPGRADE_NEEDS_RESTART", "go on in the place of the node that runs: %s", why).
		WithHint("restart the node: its open connections end with that")
}

// upgrade puts another program in this one's place, in the same process.
type upgrade struct {
	cfg    *Config
	logger *slog.Logger
	lock   *os.File
	// admin is the admin listener, nil if there is none.
	admin net.Listener
	// program is where the next program is found.
	program string
	// continues: another program was here before.
	continues bool
	// kept are the processes that connections do not depend on.
	kept []*kept
}

// own takes the state directory, and what there is of the program before.
func (u *upgrade) own(from *inheritance) (err error) {
	if u.program, err = program(); err != nil {
		return err
	}
	if from == nil {
		if err := u.cfg.makeStateDir(); err != nil {
			return err
		}
		u.lock, err = lockState(u.cfg.StateDir)
		return err
	}
	u.continues = true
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

// program is the path by which this one was started. There may be another build by now, or
// a link may lead to one.
func program() (string, error) {
	path, err := exec.LookPath(os.Args[0])
	if err == nil {
		return filepath.Abs(path)
	}
	return os.Executable()
}

// run returns only if the other program does not take over, and why.
func (u *upgrade) run(ctx context.Context, h *supervisor.Holder) error {
	in := inheritance{
		Version: supervisor.StateVersion, Protocol: ipc.Version, Name: u.cfg.Name, StateDir: u.cfg.StateDir, Steal: u.cfg.Steal,
	}
	u.logger.Info("the node is being upgraded", "program", u.program)
	if err := u.try(ctx, in); err != nil {
		return err
	}
	// The other program starts its own.
	for _, k := range u.kept {
		k.stop()
		defer k.start(ctx)
	}
	return h.Handover(func(s supervisor.State, files []*os.File) error { return u.execute(in, s, files) })
}

// try has the other program say whether it could go on: with this configuration, its
// certificate and its workloads.
func (u *upgrade) try(ctx context.Context, in inheritance) error {
	in.Trial = true
	env, err := in.environment()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, trialTime)
	defer cancel()
	cmd := exec.CommandContext(ctx, u.program, os.Args[1:]...)
	cmd.Env = env
	said := new(tail)
	cmd.Stdout, cmd.Stderr = said, said
	err = cmd.Run()
	if err == nil && !strings.Contains(said.String(), trialPassed) {
		err = errors.New("it is no node")
	}
	if err != nil {
		return errs.New(codes.FailedPrecondition, "UPGRADE_REFUSED", "%s would not go on: %w: %s", u.program, err, said).
			WithHint("correct what it says; the node runs on meanwhile")
	}
	return nil
}

func (in *inheritance) environment() ([]string, error) {
	text, err := json.Marshal(in)
	if err != nil {
		return nil, fmt.Errorf("describe the node: %w", err)
	}
	return append(os.Environ(), inheritanceVariable+"="+string(text)), nil
}

// execute replaces the program of this process.
func (u *upgrade) execute(in inheritance, s supervisor.State, files []*os.File) (err error) {
	e := estate{Holder: s}
	var open []int // what the next program gets
	defer func() {
		for _, fd := range open {
			unix.CloseOnExec(fd)
		}
	}()
	number := func(c syscall.Conn) int {
		fd, failed := descriptor(c)
		if failed == nil {
			open = append(open, fd)
		}
		err = errors.Join(err, failed)
		return fd
	}
	for _, f := range files {
		e.Files = append(e.Files, number(f))
	}
	e.Lock = number(u.lock)
	if ln, ok := u.admin.(syscall.Conn); ok {
		e.Admin, e.AdminAddress = []int{number(ln)}, u.cfg.Admin
	}
	if err != nil {
		return fmt.Errorf("hand descriptors over: %w", err)
	}
	rest, err := e.file()
	if err != nil {
		return err
	}
	defer rest.Close()
	in.File = number(rest)
	env, err := in.environment()
	if err != nil {
		return err
	}
	// No process may be started meanwhile: it would get all of them.
	syscall.ForkLock.Lock()
	defer syscall.ForkLock.Unlock()
	for _, fd := range open {
		if _, err := unix.FcntlInt(uintptr(fd), unix.F_SETFD, 0); err != nil {
			return fmt.Errorf("hand descriptors over: %w", err)
		}
	}
	// Until the next program listens to them they would end it.
	signal.Ignore(syscall.SIGHUP, syscall.SIGUSR1, syscall.SIGUSR2)
	u.logger.Info("the other program takes over")
	return fmt.Errorf("execute %s: %w", u.program, syscall.Exec(u.program, os.Args, env))
}

// file returns one in memory that has the estate.
func (e *estate) file() (*os.File, error) {
	fd, err := unix.MemfdCreate("inheritance", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("make a file for the next program: %w", err)
	}
	f := os.NewFile(uintptr(fd), "inheritance")
	if err := json.NewEncoder(f).Encode(e); err != nil {
		return nil, errors.Join(fmt.Errorf("describe what the next program gets: %w", err), f.Close())
	}
	return f, nil
}

// descriptor returns the number of something open, which stays as it is.
func descriptor(c syscall.Conn) (int, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return -1, err
	}
	n := -1
	err = raw.Control(func(fd uintptr) { n = int(fd) })
	return n, err
}

// tail keeps the end of what is written to it.
type tail struct{ bytes.Buffer }

// Write implements io.Writer.
func (t *tail) Write(p []byte) (int, error) {
	n, err := t.Buffer.Write(p)
	if extra := t.Len() - maxSaid; extra > 0 {
		t.Next(extra)
	}
	return n, err
}

// String returns it in one line.
func (t *tail) String() string { return strings.Join(strings.Fields(t.Buffer.String()), " ") }
