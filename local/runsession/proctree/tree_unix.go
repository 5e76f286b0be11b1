//go:build unix

package proctree

import (
	"encoding/gob"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"syscall"
)

// A Tree is a running command and its descendants. Only Wait may be called concurrently
// with the other methods.
type Tree struct {
	// Pid is the process ID of the command.
	Pid int

	supervisor *exec.Cmd
	pipe       *os.File // closing it ends the tree
	requests   *gob.Encoder
	replyPipe  *os.File
	replies    *gob.Decoder
}

// Start starts the command that cmd describes, without its SysProcAttr and ExtraFiles.
// The caller must call [Tree.Wait], and no method of cmd.
func Start(cmd *exec.Cmd, opts Options) (*Tree, error) {
	if cmd.Err != nil {
		return nil, cmd.Err
	}
	t, err := startSupervisor(cmd)
	if err != nil {
		return nil, err
	}
	var reply startReply
	if err = t.requests.Encode(startRequest{cmd.Path, cmd.Args, cmd.Environ(), opts}); err == nil {
		err = t.replies.Decode(&reply)
	}
	switch {
	case err != nil:
		err = fmt.Errorf("start supervisor: %w", err)
	case reply.Error != "":
		err = errors.New(reply.Error)
	case reply.Pid == 0:
		err = &fs.PathError{Op: "exec", Path: cmd.Path, Err: reply.Errno}
	default:
		t.Pid = reply.Pid
		return t, nil
	}
	_ = t.pipe.Close()
	_, _ = t.Wait() // err is more specific
	return nil, err
}

func startSupervisor(cmd *exec.Cmd) (*Tree, error) {
	self, err := executable()
	if err != nil {
		return nil, err
	}
	input, requests, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer input.Close()
	replies, output, err := os.Pipe()
	if err != nil {
		return nil, errors.Join(err, requests.Close())
	}
	defer output.Close()
	// The supervisor keeps this process's environment: the command's may upset the Go runtime.
	supervisor := &exec.Cmd{
		Path: self, Args: []string{supervisorName}, Dir: cmd.Dir,
		Stdin: cmd.Stdin, Stdout: cmd.Stdout, Stderr: cmd.Stderr, ExtraFiles: []*os.File{input, output},
	}
	if err := supervisor.Start(); err != nil {
		return nil, errors.Join(err, requests.Close(), replies.Close())
	}
	return &Tree{
		supervisor: supervisor,
		pipe:       requests,
		requests:   gob.NewEncoder(requests),
		replyPipe:  replies,
		replies:    gob.NewDecoder(replies),
	}, nil
}

// Signal sends sig to the command alone.
func (t *Tree) Signal(sig syscall.Signal) {
	_ = t.requests.Encode(signalRequest{Signal: sig}) // the tree may have ended
}

// Stop sends sig to every process, and SIGKILL to the processes that remain after [Options.Grace].
func (t *Tree) Stop(sig syscall.Signal) {
	_ = t.requests.Encode(signalRequest{Signal: sig, Stop: true}) // the tree may have ended
}

// Wait waits for the command and stops the remaining processes with SIGTERM.
func (t *Tree) Wait() (Result, error) {
	defer t.pipe.Close()
	defer t.replyPipe.Close()
	var result Result
	_ = t.replies.Decode(&result) // a supervisor that was killed has only an exit code
	err := t.supervisor.Wait()
	if t.supervisor.ProcessState == nil {
		return result, err
	}
	result.Code = exitCode(t.supervisor.ProcessState.Sys().(syscall.WaitStatus))
	return result, nil
}

func exitCode(status syscall.WaitStatus) int {
	if status.Signaled() {
		return 128 + int(status.Signal())
	}
	return status.ExitStatus()
}

// DetachedAttr starts a process without a controlling terminal.
func DetachedAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setsid: true} }
