//go:build linux

package harness

import (
	"io"
	"path/filepath"
	"testing"

	"trivet/dev/launch"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/output"
)

// A Command describes a process to [Launch].
type Command struct {
	// Name identifies the process in errors and names its log file.
	Name string
	Path string
	Args []string
	// Env is added to the test's environment.
	Env []string
	// Net is the network namespace to run in, or nil for the test's.
	Net *netnstest.Namespace
	// Stdout, if not nil, receives a copy of standard output.
	Stdout io.Writer
	// Quiet keeps standard output out of the log file.
	Quiet bool
}

// A Process is a child process of a test, with its standard error captured.
type Process struct {
	*launch.Process
	stderr output.Buffer
}

// Launch starts a process and stops it when the test ends.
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

// Stderr returns the process's standard error so far.
func (p *Process) Stderr() string { return p.stderr.String() }
