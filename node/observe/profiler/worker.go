//go:build linux

package profiler

import (
	"bufio"
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"golang.org/x/time/rate"

	"trivet/internal/actor"
	"trivet/internal/sys/spawn"
	"trivet/node/observe/profiler/sampler"
)

const (
	// callTimeout limits one request to the worker. The first includes loading its programs.
	callTimeout = 90 * time.Second
	// exitTimeout limits the wait for a killed worker, which a file system can delay for good.
	exitTimeout = 5 * time.Second
	// Programs can make the worker log errors. It gets logRate lines per second.
	logRate, logBurst = 1, 200
)

// A worker is a running sampler process. It is not safe for concurrent use.
type worker struct {
	cmd     *exec.Cmd
	socket  *os.File
	encoder *gob.Encoder
	decoder *gob.Decoder
	exited  chan struct{}
}

func startWorker(spawner *spawn.Spawner, cmd *exec.Cmd, logger *slog.Logger) (*worker, error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("create socket: %w", err)
	}
	socket, child := os.NewFile(uintptr(fds[0]), "worker"), os.NewFile(uintptr(fds[1]), "node")
	defer child.Close()
	cmd.ExtraFiles, cmd.Stdout, cmd.Stderr = []*os.File{child}, nil, nil
	// The rest of the environment may hold credentials.
	for _, name := range []string{"GODEBUG", "GOTRACEBACK", "GORACE"} {
		cmd.Env = append(cmd.Env, name+"="+os.Getenv(name))
	}
	output, err := cmd.StderrPipe()
	if err == nil {
		err = spawner.Start(cmd, nil, syscall.SIGKILL)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("start process: %w", err), socket.Close())
	}
	w := &worker{cmd: cmd, socket: socket, encoder: gob.NewEncoder(socket), decoder: gob.NewDecoder(socket), exited: make(chan struct{})}
	go func() {
		defer close(w.exited)
		logOutput(output, logger)
		_ = cmd.Wait() // call reports the state
	}()
	return w, nil
}

func logOutput(output io.Reader, logger *slog.Logger) {
	limiter := rate.NewLimiter(logRate, logBurst)
	for lines := bufio.NewReader(output); ; {
		line, _, err := lines.ReadLine()
		if err != nil {
			return
		}
		if limiter.Allow() {
			logger.Info("profiler output", "line", string(line))
		}
	}
}

// call sends a request and returns its report. After an error, the worker must be stopped.
func (w *worker) call(ctx context.Context, req sampler.Request) (*sampler.Report, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, callTimeout, fmt.Errorf("no answer within %s", callTimeout))
	defer cancel()
	defer actor.AllowStall(ctx)()
	defer context.AfterFunc(ctx, func() { w.socket.Close() })()
	report := new(sampler.Report)
	err := w.encoder.Encode(req)
	if err == nil {
		err = w.decoder.Decode(report)
	}
	switch {
	case err == nil && report.Error != "":
		return nil, errors.New(report.Error)
	case err == nil:
		return report, nil
	}
	select {
	case <-w.exited:
		return nil, fmt.Errorf("its process ended (%s), possibly for lack of memory", w.cmd.ProcessState)
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

func (w *worker) hasExited() bool {
	select {
	case <-w.exited:
		return true
	default:
		return false
	}
}

// stop kills the process, which detaches its programs.
func (w *worker) stop() {
	_ = w.cmd.Process.Kill() // it may have exited
	w.socket.Close()
	select {
	case <-w.exited:
	case <-time.After(exitTimeout):
	}
}
