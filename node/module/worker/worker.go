//go:build linux

package worker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/lazyregexp"
	"trivet/internal/runtime/panics"
	"trivet/internal/stringsx"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
	"trivet/node/nodehealth"
	"trivet/rowset"
)

const (
	// stopTimeout is how long a worker has to exit before it is killed.
	stopTimeout = 20 * time.Second
	// A Worker keeps the first maxWarnings warnings, each of up to maxWarningText bytes.
	maxWarnings, maxWarningText = 64, 1000
	// LogLines is the number of lines that [Worker.Log] returns at most.
	LogLines = 10
)

// A Worker is a module running in a child process. It is safe for concurrent use.
type Worker struct {
	sinks []func(rowset.Block) // by table
	// awaitTurn returns once the module may attach. It belongs to serve, and is nil once called.
	awaitTurn     func() (turn, error)
	events        io.Writer // may be nil
	broker        broker
	conn, control *net.UnixConn
	cmd           *exec.Cmd
	stderr        stderrLogger
	logger        *slog.Logger
	health        *nodehealth.Tracker
	memory        func() Memory
	oomKills      uint64 // at the start
	started       bool   // belongs to serve; ready is closed
	ready         chan struct{}
	done          chan struct{}
	// awaited is set while serve waits for the next message of a running module, and silence is for how long.
	awaited atomic.Bool
	silence atomic.Int64

	mu       sync.Mutex // guards the following fields
	counters instance.Counters
	warnings []string
	// lastError and log are the results of LastError and Log.
	lastError string
	log       []string
	// stopping is set by Stop and Drain. With lenient, a crash is then not an error.
	stopping, lenient bool
	killCause         error
	err               error
}

// Done returns a channel that is closed when the process has exited.
func (w *Worker) Done() <-chan struct{} { return w.done }

// Err returns the error that terminated the module, if any.
func (w *Worker) Err() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}

// Stop is like Drain, but kills a worker that does not exit in time. It only logs
// an unclean exit.
func (w *Worker) Stop() error {
	w.mu.Lock()
	w.lenient = true
	w.mu.Unlock()
	defer time.AfterFunc(stopTimeout, func() { w.kill(errors.New("worker did not stop in time")) }).Stop()
	return w.Drain()
}

// Drain detaches the module and waits until the sink has received the remaining rows,
// however slow it is. It returns the result of Err.
func (w *Worker) Drain() error {
	w.mu.Lock()
	w.stopping = true
	w.mu.Unlock()
	_ = w.conn.CloseWrite() // the process may have exited
	<-w.done
	return w.Err()
}

// Warnings describes the ways in which the module is degraded.
func (w *Worker) Warnings() []string {
	warnings := w.broker.warnings()
	w.mu.Lock()
	defer w.mu.Unlock()
	return append(warnings, w.warnings...)
}

func (w *Worker) addWarning(message string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch message = stringsx.Truncate(message, maxWarningText); {
	case slices.Contains(w.warnings, message):
		return
	case len(w.warnings) < maxWarnings:
		w.warnings = append(w.warnings, message)
	case len(w.warnings) == maxWarnings:
		w.warnings = append(w.warnings, "further warnings are omitted")
	}
}

// LastError returns the cause of the latest event that failed, or "".
func (w *Worker) LastError() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.lastError
}

// Log returns the latest lines that the guest has logged, oldest first.
func (w *Worker) Log() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.log)
}

func (w *Worker) addLogLine(line string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !strings.HasPrefix(line, instance.FailurePrefix) {
		w.log = append(w.log[max(0, len(w.log)+1-LogLines):], stringsx.Truncate(line, maxWarningText))
	}
}

// ProbedFiles returns the number of files to which the module's uprobes are attached.
func (w *Worker) ProbedFiles() int {
	if set := w.broker.uprobes.Load(); set != nil {
		return set.Files()
	}
	return 0
}

// Counters returns the current event counters.
func (w *Worker) Counters() instance.Counters {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.refreshCountersLocked()
	return w.counters
}

// TakeMarks is like [ebpf.Marks.Take]. It is incomplete without a decoder, and after the exit.
func (w *Worker) TakeMarks() (marks []ebpf.Mark, complete bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.broker.marks.Load().Take()
}

// SetForeign tells the programs of a decoder whether to skip a process.
func (w *Worker) SetForeign(pid uint32, foreign bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if marks := w.broker.marks.Load(); marks != nil {
		marks.SetForeign(pid, foreign)
	}
}

// Skip is [ebpf.Skips.Set]. It needs [Filter.Scoped], and programs that include trivet/scope.h.
func (w *Worker) Skip(list func() map[ebpf.Subject]bool) {
	if skips := w.broker.skips.Load(); skips != nil {
		skips.Set(list)
	}
}

func (w *Worker) refreshCountersLocked() {
	var counts ebpf.Counts
	if counter := w.broker.counter.Load(); counter != nil {
		counts, _ = counter.Counts() // on failure, the previous counts remain
	}
	w.counters.Merge(counts)
}

func (w *Worker) kill(cause error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.killCause == nil {
		w.killCause = cause
	}
	_ = w.cmd.Process.Kill() // the process may have exited
}

// serve sends the request, handles the worker's messages and reaps the process.
func (w *Worker) serve(ctx context.Context, request []byte) {
	var broker sync.WaitGroup
	broker.Go(func() {
		defer panics.Recover(w.kill)
		w.broker.serve(ctx, w.control)
	})
	watching, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	go w.watchSilence(watching)
	r := reader{src: w.conn, limit: maxRowBytes}
	_, err := w.conn.Write(request)
	for err == nil {
		err = w.readMessage(ctx, &r)
	}
	if panics.Is(err) {
		w.kill(err)
	}
	cleanExit := errors.Is(err, errExit)
	if !cleanExit {
		_ = w.cmd.Process.Kill() // it has probably exited already
	}
	killTimer := time.AfterFunc(stopTimeout, func() { w.kill(errors.New("worker did not exit after its last message")) })
	waitErr := w.cmd.Wait()
	killTimer.Stop()
	w.conn.Close()
	w.control.Close()
	broker.Wait()
	if skips := w.broker.skips.Load(); skips != nil {
		skips.Close()
	}
	w.finish(cleanExit, waitErr)
}

// watchSilence publishes for how long the worker has sent no message, until ctx is done.
func (w *Worker) watchSilence(ctx context.Context) {
	sensor := w.health.WatchPart(nodehealth.Worker, "", func(silence time.Duration) {
		silence = silence.Truncate(time.Second)
		// The code is that of a crash, which restarts the module.
		w.kill(errs.Errorf(codes.Aborted, "module handled no event for %s, because of an internal error of trivet", silence))
	})
	defer sensor.End()
	health.RunClock(ctx, time.Second, func(elapsed time.Duration) {
		if w.awaited.Load() {
			w.silence.Add(int64(elapsed))
		}
		sensor.Publish(time.Duration(w.silence.Load()))
	})
}

// finish records the final counters and error.
func (w *Worker) finish(cleanExit bool, waitErr error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.refreshCountersLocked()
	if counter := w.broker.counter.Swap(nil); counter != nil {
		_ = counter.Close()
	}
	if marks := w.broker.marks.Swap(nil); marks != nil {
		_ = marks.Close()
	}
	if cleanExit {
		if !w.broker.checking && !w.stopping && w.err == nil {
			w.err = errs.Errorf(codes.Aborted, "worker was terminated by a signal")
		}
		return
	}
	// Events that were in flight are lost.
	c := &w.counters
	c.Failed = c.Produced - c.Dropped - c.Filtered - c.Processed
	w.err = w.exitErrorLocked(waitErr)
	if w.lenient {
		w.logger.Warn("worker did not stop cleanly", "err", w.err)
		w.err = nil
	}
}

// errExit signals that the worker has sent msgExit.
var errExit = errors.New("worker exited")

// readMessage reads and handles one message. It kills a worker that breaks the protocol.
func (w *Worker) readMessage(ctx context.Context, r *reader) (err error) {
	defer panics.RecoverTo(&err)
	w.awaited.Store(w.started)
	h, body, err := r.next()
	w.awaited.Store(false)
	w.silence.Store(0)
	if err != nil {
		return err
	}
	ctx, end := actor.Step(ctx, "handle the output of the module")
	defer end()
	// The worker is not trusted: it may produce rows only after its set-up, and never in a
	// check.
	running := w.broker.sealed.Load() && !w.broker.checking
	switch {
	case h.Kind == msgRows && running:
		err = w.handleRows(h, body)
	case h.Kind == msgPrepared && w.awaitTurn != nil:
		defer actor.AllowStall(ctx)() // until the previous version has stopped
		return w.handlePrepared()
	case h.Kind == msgReady && running && !w.started:
		w.started = true
		w.raiseCounters(h.Counters, 0)
		close(w.ready)
	case h.Kind == msgEvents && running && w.events != nil:
		if _, err := w.events.Write(body); err != nil {
			w.kill(fmt.Errorf("save events: %w", err))
			return err
		}
	case h.Kind == msgWarning:
		w.addWarning(string(body))
	case h.Kind == msgFailure:
		w.mu.Lock()
		defer w.mu.Unlock()
		w.lastError = stringsx.Truncate(string(body), maxWarningText)
	case h.Kind == msgExit && len(body) <= 4*maxPacket:
		w.mu.Lock()
		defer w.mu.Unlock()
		w.err = decodeStatus(body)
		return errExit
	default:
		err = fmt.Errorf("unexpected message of kind %d", h.Kind)
	}
	if err != nil {
		w.kill(errs.Errorf(codes.Aborted, "worker broke the protocol: %w", err))
	}
	return err
}

func (w *Worker) handlePrepared() error {
	t, err := w.awaitTurn()
	w.awaitTurn = nil
	if err != nil {
		w.kill(err)
		return err
	}
	w.sinks = t.sinks
	w.broker.filter.Store(&t.filter)
	_, err = w.conn.Write([]byte{0})
	return err
}

func (w *Worker) handleRows(h header, body []byte) error {
	if h.Table >= uint64(len(w.sinks)) {
		return fmt.Errorf("rows of the unknown table %d", h.Table)
	}
	block := rowset.Block{Columns: w.broker.schemas[h.Table], Len: int(h.Rows), Data: body}
	if err := block.Validate(); err != nil {
		return err
	}
	if block.Len > 0 {
		w.sinks[h.Table](block)
	}
	w.raiseCounters(h.Counters, h.Rows)
	return nil
}

// raiseCounters applies a worker's report, which cannot lower any counter.
func (w *Worker) raiseCounters(reported instance.Counters, newRows uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	c := &w.counters
	c.Processed, c.Failed = max(c.Processed, reported.Processed), max(c.Failed, reported.Failed)
	c.Merge(ebpf.Counts{Produced: reported.Produced, Dropped: reported.Dropped, Filtered: reported.Filtered})
	c.LossUnknown = c.LossUnknown || reported.LossUnknown
	c.FailedTicks, c.OverBudget = max(c.FailedTicks, reported.FailedTicks), max(c.OverBudget, reported.OverBudget)
	c.Rows += newRows
	c.Goroutines, c.Watermark = reported.Goroutines, max(c.Watermark, reported.Watermark)
}

// exitErrorLocked returns the error for a worker that exited without sending
// msgExit.
func (w *Worker) exitErrorLocked(waitErr error) error {
	switch memory := w.memory(); {
	case w.killCause != nil:
		return w.killCause
	case w.stderr.sawOOM:
		// A pod may have caused it with its events, so the code is that of a crash, which restarts the module.
		return errs.Errorf(codes.Aborted, "module exceeded the memory limit of %d MiB", memoryLimit>>20)
	case memory.OOMKills > w.oomKills && wasKilled(waitErr):
		// Likewise, another process may have caused the shortage.
		return errs.Errorf(codes.Aborted,
			"module was killed for lack of memory; all modules of this node share %d MiB (modules.maxMemoryMiB)", memory.LimitMiB).
			WithHint("undeploy a module, or raise modules.maxMemoryMiB and the node's own memory limit")
	case w.stderr.crash != "" && hasCrashed(waitErr):
		return crashError(w.stderr.crash)
	}
	return errs.Errorf(codes.Aborted, "worker exited unexpectedly: %v", waitErr)
}

// crashError returns the error for a worker that has ended with the Go runtime's message.
func crashError(message string) error {
	return errs.Errorf(codes.Aborted, "worker crashed: %s", stringsx.Truncate(message, maxWarningText)).
		WithHint("rebuild the module in case it is damaged; the node's log has the stack trace")
}

// hasCrashed reports whether the Go runtime has ended the process.
func hasCrashed(waitErr error) bool {
	const crashStatus = 2
	var exit *exec.ExitError
	return errors.As(waitErr, &exit) && exit.ExitCode() == crashStatus
}

func wasKilled(waitErr error) bool {
	var exit *exec.ExitError
	return errors.As(waitErr, &exit) && exit.Sys().(syscall.WaitStatus).Signal() == syscall.SIGKILL
}

// A stderrLogger logs each line of a worker's stderr. Its fields may be read after
// cmd.Wait returns.
type stderrLogger struct {
	output func(line string)
	line   []byte
	// sawOOM is set if the worker reported an allocation failure.
	sawOOM bool
	// crash is the last line that looks like the start of a crash report. A guest may have logged it.
	crash string
}

// maxLine is the length in bytes at which lines are truncated.
const maxLine = 4 << 10

// outOfMemory matches allocation failures of the Go runtime and the race detector.
var outOfMemory = lazyregexp.New(`^fatal error: .*out of memory|ThreadSanitizer failed to allocate`)

// crashReport matches the first line of the Go runtime's last words.
var crashReport = lazyregexp.New(`^(panic|fatal error): `)

// Write implements io.Writer.
func (w *stderrLogger) Write(b []byte) (int, error) {
	for rest := b; len(rest) > 0; {
		line, after, whole := bytes.Cut(rest, []byte{'\n'})
		w.line = append(w.line, line[:min(len(line), maxLine-len(w.line))]...)
		if whole {
			w.sawOOM = w.sawOOM || outOfMemory.Match(w.line)
			if crashReport.Match(w.line) {
				w.crash = string(w.line)
			}
			w.output(string(w.line))
			w.line = w.line[:0]
		}
		rest = after
	}
	return len(b), nil
}
