//go:build linux

package symbols

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/runtime/panics"
)

const (
	openTimeout = time.Second
	// A call that outlasts openTimeout keeps a thread until the kernel returns. Further
	// requests fail at once for its process, and at maxStalled such calls for all processes.
	maxStalled = 256
	// maxMappings limits the executable mappings of a process.
	maxMappings = 4096
)

// A Table recognizes these errors by their text.
var (
	// ErrGone is returned by [Opener.Open].
	ErrGone    = errors.New("the process or mapping no longer exists")
	errStalled = errors.New("the process or its file system does not respond")

	errTooManyMappings = fmt.Errorf("more than %d executable mappings", maxMappings)
)

// Kind selects the file that a [Request] opens.
type Kind string

// The kinds of request.
const (
	KindKernel  Kind = "kernel"  // /proc/kallsyms
	KindCommand Kind = "command" // /proc/PID/comm
	KindMaps    Kind = "maps"    // a copy of the executable lines of /proc/PID/maps
	KindFile    Kind = "file"    // the ELF file that is mapped from Start to End
	KindDebug   Kind = "debug"   // the ELF file at Path that describes the one from Start to End
)

// A Request names a file that a [Table] needs.
type Request struct {
	Kind Kind `json:"kind"`
	// PID belongs to the initial PID namespace.
	PID   uint32 `json:"pid,omitempty"`
	Start uint64 `json:"start,omitempty"`
	End   uint64 `json:"end,omitempty"`
	// Path is resolved in the root of the process.
	Path string `json:"path,omitempty"`
}

// An Opener opens files for Tables. It needs CAP_SYS_PTRACE, CAP_SYS_ADMIN,
// CAP_DAC_OVERRIDE and CAP_SYSLOG. The zero value is ready to use, and it is safe for
// concurrent use.
type Opener struct {
	// LocalPID translates a PID to the caller's namespace, or reports that the process
	// is not visible there. If it is nil, PIDs are used unchanged.
	LocalPID func(uint32) (int, bool)

	mu      sync.Mutex
	stalled map[*call]bool // guarded by mu
}

// A call is a request in progress.
type call struct {
	dir  string
	done chan struct{}
	file *os.File
	err  error
}

// Open returns the requested file, which the caller must close. It trusts neither
// the request nor the process, and it returns within about a second.
func (o *Opener) Open(r Request) (f *os.File, err error) {
	if r.Kind == KindKernel {
		return os.Open("/proc/kallsyms")
	}
	pid := int(r.PID)
	if o.LocalPID != nil && r.PID != 0 {
		var visible bool
		if pid, visible = o.LocalPID(r.PID); !visible {
			return nil, ErrGone // or foreign, and then its rows are omitted
		}
	}
	// The main thread may have exited, and /proc then shows the mappings only under another thread.
	if r.Kind != KindCommand {
		pid = FindThread(pid)
	}
	dir := fmt.Sprintf("/proc/%d", pid)
	switch r.Kind {
	case KindCommand:
		f, err = os.Open(dir + "/comm")
	case KindMaps:
		f, err = o.runBounded(dir, func() (*os.File, error) { return copyMaps(dir) })
	case KindFile:
		f, err = o.runBounded(dir, func() (*os.File, error) { return openMapped(dir, r.Start, r.End) })
	case KindDebug:
		f, err = o.runBounded(dir, func() (*os.File, error) { return openDebug(dir, r) })
	default:
		err = fmt.Errorf("unknown kind of request %q", r.Kind)
	}
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, unix.ESRCH) {
		return nil, ErrGone
	}
	return f, err
}

// FindThread returns the ID under which /proc shows the memory of a process. That is pid,
// unless its first thread has exited and another lives on.
func FindThread(pid int) int {
	const maxThreads = 16 // the oldest come first
	hasMemory := func(id int) bool {
		_, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", id))
		return !errors.Is(err, os.ErrNotExist)
	}
	if hasMemory(pid) {
		return pid
	}
	dir, err := os.Open(fmt.Sprintf("/proc/%d/task", pid))
	if err != nil {
		return pid
	}
	defer dir.Close()
	names, _ := dir.Readdirnames(maxThreads) // fails if the process has ended
	for _, name := range names {
		if id, err := strconv.Atoi(name); err == nil && hasMemory(id) {
			return id
		}
	}
	return pid
}

// runBounded calls open, which may block for as long as the process in dir keeps its
// address space locked or its file system does not answer.
func (o *Opener) runBounded(dir string, open func() (*os.File, error)) (*os.File, error) {
	if !o.admit(dir) {
		return nil, errStalled
	}
	c := &call{dir: dir, done: make(chan struct{})}
	go func() {
		defer close(c.done)
		defer panics.RecoverTo(&c.err)
		c.file, c.err = open()
	}()
	select {
	case <-c.done:
		return c.file, c.err
	case <-time.After(openTimeout):
		o.abandon(c)
		return nil, errStalled
	}
}

func (o *Opener) admit(dir string) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	for c := range o.stalled {
		if c.dir == dir {
			return false
		}
	}
	return len(o.stalled) < maxStalled
}

// abandon counts c as stalled until it returns.
func (o *Opener) abandon(c *call) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.stalled == nil {
		o.stalled = make(map[*call]bool)
	}
	o.stalled[c] = true
	go func() {
		<-c.done
		if c.file != nil {
			c.file.Close()
		}
		o.mu.Lock()
		defer o.mu.Unlock()
		delete(o.stalled, c)
	}()
}

// scanList calls visit with the start of each line of a file until it returns false.
func scanList(path string, visit func(line []byte) bool) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	for lines, continued := bufio.NewReader(f), false; ; {
		line, more, err := lines.ReadLine()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case !continued && !visit(line):
			return nil
		}
		continued = more
	}
}

// copyMaps returns a copy, because reading the original can block.
func copyMaps(dir string) (*os.File, error) {
	var text []byte
	count := 0
	err := scanList(dir+"/maps", func(line []byte) bool {
		if _, mode, _ := bytes.Cut(line, []byte(" ")); len(mode) > 2 && mode[2] == 'x' {
			text = append(append(text, line...), '\n')
			count++
		}
		return count <= maxMappings
	})
	switch {
	case err != nil:
		return nil, err
	case count == 0:
		return nil, ErrGone
	case count > maxMappings:
		return nil, errTooManyMappings
	}
	fd, err := unix.MemfdCreate("maps", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	f := os.NewFile(uintptr(fd), "maps")
	if _, err := f.WriteAt(text, 0); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}
