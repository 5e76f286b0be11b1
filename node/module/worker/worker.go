package worker

import (
	"bytes"
	"encoding/binary"
	"errors"
	"log/slog"
	"net"
	"os/exec"
	"regexp"
	"sync"
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	"trivet/node/module/ebpf"
	"trivet/node/module/instance"
)

// Reasons of errors.
const (
	// ReasonDied: the process of a module ended without a word.
	ReasonDied = "MODULE_DIED"
	// ReasonOutOfMemory: a module needs more memory than it may have.
	ReasonOutOfMemory = "MODULE_OUT_OF_MEMORY"
)

// endFor is how long a process may take to end when it is asked to, before it is killed.
const endFor = 20 * time.Second

// Worker is a module that runs in a process of its own. Its methods are safe for concurrent use.
type Worker struct {
	sink  func([]byte)
	size  int // of a row
	conn  *net.UnixConn
	cmd   *exec.Cmd
	words words
	ready chan struct{}
	done  chan struct{}

	mu      sync.Mutex
	ledger  instance.Counters // guarded by mu; Produced and Full are the counter's to tell
	counter ebpf.Counter      // guarded by mu; open from ready to done
	killed  error             // guarded by mu; why it was
	asked   bool              // guarded by mu; to end
	err     error             // guarded by mu; why it has ended
}

// Done is closed when the process has ended.
func (w *Worker) Done() <-chan struct{} { return w.done }

// Err says why a module has ended by itself; nil: it has not.
func (w *Worker) Err() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}

// Stop has the module use what it has, and end. It returns when nothing of it is left.
func (w *Worker) Stop() error {
	w.mu.Lock()
	w.asked = true
	w.mu.Unlock()
	_ = w.conn.CloseWrite() // it may have ended
	defer time.AfterFunc(endFor, func() { w.kill(errors.New("it did not end when it was asked to")) }).Stop()
	<-w.done
	return w.Err()
}

// Counters returns the counts.
func (w *Worker) Counters() instance.Counters {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.countLocked()
	return w.ledger
}

func (w *Worker) countLocked() {
	if c, err := w.counter.Counts(); err == nil { // else it is closed
		w.ledger.Produced, w.ledger.Dropped = c.Produced, c.Dropped
	}
}

func (w *Worker) kill(why error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.killed == nil {
		w.killed = why
	}
	_ = w.cmd.Process.Kill() // it may have ended
}

// serve gives the process its order, and is there for it until it has ended.
func (w *Worker) serve(what kind, bundle []byte) {
	defer close(w.done)
	r := reader{from: w.conn, most: maxRows}
	err := header{Kind: what}.write(w.conn, message(bundle...))
	for err == nil {
		err = w.hear(&r)
	}
	left := errors.Is(err, errGoodbye)
	if !left {
		_ = w.cmd.Process.Kill() // most likely it has died
	}
	late := time.AfterFunc(endFor, func() { w.kill(errors.New("it did not end")) })
	died := w.cmd.Wait()
	late.Stop()
	w.conn.Close()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.countLocked()
	_ = w.counter.Close() // only an open descriptor
	if left {
		if what == run && !w.asked && w.err == nil {
			w.err = errs.New(codes.Aborted, ReasonDied, "somebody has told its process to end")
		}
		return
	}
	// Rows of these may have been on their way.
	w.ledger.Failed = w.ledger.Produced - w.ledger.Dropped - w.ledger.Processed
	w.err = w.fateLocked(died)
	if w.asked {
		w.words.logger.Warn("a module did not end well; nothing is left of it", "err", w.err)
		w.err = nil
	}
}

// errGoodbye: the process has said its last word.
var errGoodbye = errors.New("goodbye")

// hear does what a message says.
func (w *Worker) hear(r *reader) error {
	h, body, err := r.next()
	if err != nil {
		return err
	}
	if len(body) > 0 && h.Kind == flushed {
		w.sink(body)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	switch h.Kind {
	case ready:
		if len(body) != 4 {
			return errors.New("it does not say where it counts")
		}
		if w.counter, err = ebpf.OpenCounter(binary.NativeEndian.Uint32(body)); err != nil {
			return err
		}
		close(w.ready)
	case flushed:
		w.ledger.Processed, w.ledger.Failed = h.Used, h.Broken
		w.ledger.Rows += uint64(len(body) / w.size)
	case ended:
		s := new(spb.Status)
		if err := proto.Unmarshal(body, s); err != nil {
			return err
		}
		if s.GetCode() != 0 {
			w.err = errs.From(status.ErrorProto(s))
		}
		return errGoodbye
	}
	return nil
}

// fateLocked says why a process has ended that did not.
func (w *Worker) fateLocked(died error) error {
	switch {
	case w.killed != nil:
		return w.killed
	case w.words.hungry:
		return errs.New(codes.ResourceExhausted, ReasonOutOfMemory, "it needs more than the %d MiB of memory that a module may have", memory>>20)
	}
	return errs.New(codes.Aborted, ReasonDied, "its process ended: %v", died)
}

// words are what a process writes to its standard error: lines for the log. They belong to the
// goroutine that waits for the process.
type words struct {
	logger *slog.Logger
	line   []byte
	// hungry: the runtime of Go has found no memory.
	hungry bool
}

// maxLine is the longest line, in bytes.
const maxLine = 4 << 10

// outOfMemory is how the runtime of Go says it, or that of its race detector.
var outOfMemory = regexp.MustCompile(`^fatal error: .*out of memory|ThreadSanitizer failed to allocate`)

// Write implements io.Writer.
func (w *words) Write(b []byte) (int, error) {
	for rest := b; len(rest) > 0; {
		line, after, whole := bytes.Cut(rest, []byte{'\n'})
		w.line = append(w.line, line[:min(len(line), maxLine-len(w.line))]...)
		if whole {
			w.hungry = w.hungry || outOfMemory.Match(w.line)
			w.logger.Info("a module says", "line", string(w.line))
			w.line = w.line[:0]
		}
		rest = after
	}
	return len(b), nil
}
