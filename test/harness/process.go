package harness

import (
	"bytes"
	"io"
	"path/filepath"
	"sync"
	"testing"

	"trivet/internal/launch"
	"trivet/internal/netns/netnstest"
)

// Command describes a process.
type Command struct {
	// Name is unique in the test; the process's log is called so.
	Name string
	Path string
	Args []string
	// Env is added to the test's own environment.
	Env []string
	// Net is where the process lives; nil means beside the test.
	Net *netnstest.Namespace
	// Stdout gets what the process says, from one goroutine, beside the log.
	Stdout io.Writer
	// Quiet keeps what the process says out of the log.
	Quiet bool
}

// A Process is a child process of a test, with its standard error captured.
type Process struct {
	*launch.Process
	stderr buffer
}

// buffer is a bytes.Buffer for two.
type buffer struct {
	mu  sync.Mutex
	buf bytes.Buffer // guarded by mu
}

func (b *buffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *buffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

// Launch starts a process. It ends with the test.
func Launch(t testing.TB, c Command) *Process {
	t.Helper()
	p := new(Process)
	p.Process = &launch.Process{
		Name: c.Name, Path: c.Path, Args: c.Args, Env: c.Env,
		LogFile: filepath.Join(Dir(t), c.Name+".log"), Stdout: c.Stdout, Stderr: &p.stderr, Quiet: c.Quiet,
	}
	if c.Net != nil {
		p.NetNS = c.Net.NS
	}
	if err := p.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := p.Stop(); err != nil {
			t.Error(err)
		}
	})
	return p
}

// Stderr is what the process has written to standard error so far.
func (p *Process) Stderr() string { return p.stderr.String() }
