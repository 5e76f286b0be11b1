package intercept

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/http/httpfilter"
	"trivet/internal/log/logqueue"
	"trivet/internal/output/render"
	"trivet/internal/stringsx"
	"trivet/local/runsession"
	"trivet/local/session"
)

// Events that the CLI adds to the session's own events.
const (
	eventProject client.EventKind = "project"               // a project file was read
	eventReady   client.EventKind = runsession.ReadyEvent   // all intercepts are active and all files are written
	eventCreated client.EventKind = "created"               // the manager accepted the intercept
	eventSummary client.EventKind = runsession.SummaryEvent // one line of the startup summary
	eventLink    client.EventKind = runsession.LinkEvent    // the links for a browser
	eventStarted client.EventKind = "started"               // the user's command started
	eventExited  client.EventKind = "exited"                // the user's command exited
)

// cleanupTimeout limits the time spent closing the session on exit.
const cleanupTimeout = 5 * time.Second

// Events about connections are written in batches of up to maxBatch, at most once per
// batchInterval, so that printing does not slow down a busy intercept.
const (
	maxBatch      = 1024
	batchInterval = 10 * time.Millisecond
)

// eventView is the JSON form of an event. Scripts depend on its field names.
type eventView struct {
	Event      client.EventKind `json:"event"`
	Time       time.Time        `json:"time"`
	Intercept  string           `json:"intercept,omitempty"`
	ID         string           `json:"id,omitempty"`
	Session    string           `json:"session,omitempty"`
	Server     string           `json:"server,omitempty"`
	Address    string           `json:"address,omitempty"`
	Message    string           `json:"message,omitempty"`
	Hint       string           `json:"hint,omitempty"`
	Reason     string           `json:"reason,omitempty"`
	Connection uint64           `json:"connection,omitempty"`
	From       string           `json:"from,omitempty"`
	Route      string           `json:"route,omitempty"`
	Method     string           `json:"method,omitempty"`
	Path       string           `json:"path,omitempty"`
	Status     int              `json:"status,omitempty"`
	GRPCStatus string           `json:"grpcStatus,omitempty"`
	Incomplete bool             `json:"incomplete,omitempty"`
	BytesIn    *uint64          `json:"bytesIn,omitempty"`
	BytesOut   *uint64          `json:"bytesOut,omitempty"`
	DurationMs *float64         `json:"durationMs,omitempty"`
	Pid        int              `json:"pid,omitempty"`
	ExitCode   *int             `json:"exitCode,omitempty"`
	Count      uint64           `json:"count,omitempty"`
	Missed     uint64           `json:"missed,omitempty"`
	httpfilter.Links
}

// A reporter prints events, one per line. Printing is safe for concurrent use.
type reporter struct {
	scope func(hint string) string // see [cli.App.Scope]
	jsonl bool
	// log selects the events of text output. JSON output has all of them.
	log *textLog
	now func() time.Time
	// named is set if lines must say which intercept they belong to.
	named bool
	// onRenewed is called when the session's ID has changed.
	onRenewed func()
	// observe, if set, also receives each event.
	observe func(client.Event)
	printer sync.WaitGroup
	// requestReady, which Follow sets, has the printer report the end of the start.
	requestReady func()

	out io.Writer
	// Only newReporter sets these fields. out is then queue, which writes to stream.
	queue  *logqueue.Queue
	stream *watchedStream
	// closing is done once beginClose has been called.
	closing    context.Context
	beginClose func()
}

// newReporter uses standard error if standard output is reserved. The caller must flush its queue.
func newReporter(a *cli.App, v verbosity, reserved, named bool) *reporter {
	stream := &watchedStream{out: a.Out, broken: make(chan struct{})}
	if reserved {
		stream.out = a.Err
	}
	queue, jsonl := logqueue.For(stream), a.Printer().Format == render.JSONL
	if jsonl {
		queue.SetNotice(cli.MissedEvents)
	}
	r := &reporter{
		scope: completeHint(a), jsonl: jsonl, log: newTextLog(v), now: a.Now, named: named, out: queue, queue: queue, stream: stream,
	}
	r.closing, r.beginClose = context.WithCancel(context.Background())
	return r
}

// PrintWarning prints the message and the hint of err as a session in the foreground does.
func PrintWarning(a *cli.App, err error) {
	r := &reporter{out: a.ErrLog, scope: a.Scope, log: newTextLog(quiet)}
	r.Event(session.WarningEvent("", err))
}

// Follow prints the session's events in the background until CloseSession is called.
func (r *reporter) Follow(s *client.Session, onRenewed func()) {
	r.onRenewed = onRenewed
	starting, cancel := context.WithCancel(context.Background())
	r.requestReady = cancel
	r.printer.Go(func() { r.printEvents(starting, s) })
}

// printEvents prints eventReady once ctx is done, after the events that precede it, unless s is closing by then.
func (r *reporter) printEvents(ctx context.Context, s *client.Session) {
	// With a context that is done, Next returns only the events that are already queued.
	noWait, cancel := context.WithCancel(context.Background())
	cancel()
	var buf bytes.Buffer
	batch := &reporter{out: &buf, scope: r.scope, jsonl: r.jsonl, log: r.log, now: r.now, named: r.named, observe: r.observe}
	for {
		e, err := s.Next(ctx)
		if errors.Is(err, io.EOF) {
			return
		}
		started := ctx.Err() != nil
		if e.From.IsValid() {
			time.Sleep(batchInterval) // let further events of connections join the batch
		}
		if err == nil {
			err = r.fillBatch(noWait, s, batch, e)
		}
		if started && err != nil { // the queue is empty
			if r.closing.Err() == nil {
				batch.Event(client.Event{Kind: eventReady})
			}
			ctx = context.Background()
		}
		// While this waits, events stay in the session's queue, which drops the least important ones first.
		select {
		case <-r.queue.Keep(buf.Bytes()):
		case <-r.closing.Done():
		}
		buf.Reset()
	}
}

// fillBatch passes e and the events that are queued behind it to batch. noWait must be done. It returns nil if
// the batch is full, and otherwise the error with which s has reported that its queue is empty.
func (r *reporter) fillBatch(noWait context.Context, s *client.Session, batch *reporter, e client.Event) (err error) {
	for n := 1; err == nil; n++ {
		if e.Kind == client.EventRenewed {
			r.onRenewed()
		}
		// A stream can still connect while the session is closing.
		if e.Kind != client.EventConnected || r.closing.Err() == nil {
			batch.Event(e)
		}
		if n == maxBatch {
			break
		}
		e, err = s.Next(noWait)
	}
	return err
}

// CloseSession closes s, prints its remaining events and reports whether it has ended. A
// failure is only a note, because the manager expires abandoned sessions.
func (r *reporter) CloseSession(s *client.Session) bool {
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	r.beginClose()
	r.log.stop()
	err := s.Close(ctx)
	r.printer.Wait()
	// The manager ends the sessions of a user who is denied, and the command says so.
	if err != nil && errs.Code(err) != codes.PermissionDenied {
		r.Event(client.Event{
			Kind: session.EventNote, Message: "failed to close the session: " + render.Cause(err),
			Hint: "the pods answer the requests again, and the cluster removes the intercept later",
		})
	}
	return err == nil
}

func (r *reporter) Event(e client.Event) {
	if r.observe != nil {
		r.observe(e)
	}
	if e.Hint != "" {
		e.Hint = r.scope(e.Hint)
	}
	if !r.jsonl {
		r.printText(e)
		return
	}
	if e.Time.IsZero() {
		e.Time = r.now()
	}
	v := eventView{
		Event: e.Kind, Time: e.Time.UTC(), Intercept: e.Intercept, Server: e.Server, Address: e.Address,
		Message: render.Clean(e.Message), Hint: e.Hint, Reason: errs.Reason(e.Err), Connection: e.ID, Route: e.Route,
		Count: e.Count, Missed: e.Missed,
	}
	if e.From.IsValid() {
		v.From = e.From.String()
	}
	ms := float64(e.Duration.Microseconds()) / 1000
	if e.Kind == client.EventClosed {
		v.BytesIn, v.BytesOut, v.DurationMs = new(e.BytesIn), new(e.BytesOut), &ms
	}
	if q := e.Request; q != nil {
		v.Method, v.Path, v.DurationMs = escapeBytes(q.Method), escapeBytes(q.Path), &ms
		v.Status, v.GRPCStatus, v.Incomplete = q.Status, q.GRPCStatus, !q.Complete
	}
	r.show(v, "")
}

func (r *reporter) Observe(f func(client.Event)) { r.observe = f }

func (r *reporter) Broken() <-chan struct{} { return r.stream.broken }

func (r *reporter) BrokenBy() syscall.Signal { return r.stream.brokenBy }

func (r *reporter) printText(e client.Event) {
	if e.Missed > 0 {
		r.showAt(normal, eventView{}, fmt.Sprintf("(%d events omitted because the output is too slow)", e.Missed))
	}
	least := r.log.rank(e)
	if e.HTTP { // the requests stand for the connection
		return
	}
	text := eventText(e, r.log.verbosity)
	if r.named && e.From.IsValid() {
		text = "[" + e.Intercept + "] " + text
	}
	r.showAt(least, eventView{Hint: e.Hint}, text)
}

// Ready tells scripts that the start is complete.
func (r *reporter) Ready() {
	switch {
	case r.jsonl && r.requestReady != nil:
		r.requestReady()
	case r.jsonl:
		r.Event(client.Event{Kind: eventReady})
	}
}

func (r *reporter) Created(i *client.Intercept) {
	name, status := i.Spec().Name, i.Status()
	r.showAt(verbose, eventView{Event: eventCreated, Time: r.now().UTC(), Intercept: name, ID: status.ID, Session: status.Session},
		fmt.Sprintf("created intercept %s (%s)", name, status.ID))
}

func (r *reporter) Started(pid int, name string) {
	r.showAt(verbose, eventView{Event: eventStarted, Time: r.now().UTC(), Pid: pid}, fmt.Sprintf("started %s (pid %d)", name, pid))
}

func (r *reporter) Exited(pid, code int) {
	r.log.stop()
	r.showAt(verbose, eventView{Event: eventExited, Time: r.now().UTC(), Pid: pid, ExitCode: &code},
		fmt.Sprintf("command exited with code %d", code))
}

// StartProgress shows the result of describe from time to time, unless the output is for programs.
func (r *reporter) StartProgress(describe func() string) (stop func()) {
	return cli.RepeatProgress(func() {
		if !r.jsonl {
			r.showAt(normal, eventView{}, describe())
		}
	})
}

// showAt is like show, but text output needs at least the verbosity least.
func (r *reporter) showAt(least verbosity, v eventView, text string) {
	if r.jsonl || r.log.verbosity >= least {
		r.show(v, text)
	}
}

// show prints v, or text and the hint of v.
func (r *reporter) show(v eventView, text string) {
	var line []byte
	if r.jsonl {
		line, _ = json.Marshal(v) // cannot fail
		line = render.AppendJSON(nil, line)
	} else {
		line = []byte(render.Clean(text))
		if v.Hint != "" {
			line = append(line, "\n  "+render.Clean(v.Hint)...)
		}
	}
	_, _ = r.out.Write(append(line, '\n')) // a queue or a buffer
}

// A watchedStream is an output that reports the loss of its reader.
type watchedStream struct {
	out io.Writer
	// broken is closed when the reader is gone. brokenBy is then the signal that stands for the cause.
	broken   chan struct{}
	brokenBy syscall.Signal
}

// Write ignores errors such as a full disk, which should not end an intercept.
func (s *watchedStream) Write(p []byte) (int, error) {
	if _, err := s.out.Write(p); isBrokenPipe(err) {
		s.out = io.Discard
		s.brokenBy = syscall.SIGPIPE
		if errors.Is(err, syscall.EIO) {
			s.brokenBy = syscall.SIGHUP // the write can fail before that signal arrives
		}
		close(s.broken)
	}
	return len(p), nil
}

// escapeBytes percent-encodes all but visible ASCII, so that a caller can neither control
// the terminal nor forge a column.
func escapeBytes(text string) string {
	var out strings.Builder
	for _, c := range []byte(text) {
		if c > ' ' && c <= '~' {
			out.WriteByte(c)
		} else {
			fmt.Fprintf(&out, "%%%02X", c)
		}
	}
	return out.String()
}

func requestText(q *client.Request, d time.Duration) string {
	status, note := strconv.Itoa(q.Status), ""
	switch {
	case q.Status == 0:
		status, note = "-", " (no response)"
	case !q.Complete:
		note = " (incomplete)"
	case q.GRPCStatus != "":
		note = " (gRPC " + q.GRPCStatus + ")"
	}
	duration := fmt.Sprintf("%.1fms", d.Seconds()*1000)
	if d >= time.Second {
		duration = d.Round(10 * time.Millisecond).String()
	}
	return fmt.Sprintf("%s %s %s %s%s", escapeBytes(q.Method), escapeBytes(q.Path), status, duration, note)
}

// eventText formats an event for text output.
func eventText(e client.Event, v verbosity) string {
	switch e.Kind {
	case client.EventRequest:
		return requestText(e.Request, e.Duration)
	case client.EventConnected:
		if v < verbose {
			return "reconnected to the cluster"
		}
		return fmt.Sprintf("connected to server %s (%s)", e.Server, e.Address)
	case client.EventReconnecting:
		return "reconnecting: " + e.Message
	case client.EventActive:
		if v < verbose {
			return fmt.Sprintf("intercept %s is active again", e.Intercept)
		}
		return fmt.Sprintf("intercept %s: %s", e.Intercept, e.Message)
	case client.EventWaiting, client.EventNoAgent:
		return fmt.Sprintf("intercept %s: %s", e.Intercept, e.Message)
	case client.EventConnection:
		return fmt.Sprintf("connection %d from %s", e.ID, e.From)
	case client.EventClosed:
		text := fmt.Sprintf("connection %d closed after %s, %s in, %s out", e.ID, e.Duration.Round(time.Millisecond),
			stringsx.Bytes(e.BytesIn), stringsx.Bytes(e.BytesOut))
		if e.Message != "" {
			text += " (" + e.Message + ")"
		}
		return text
	case client.EventRefused:
		return fmt.Sprintf("refused a connection from %s: %s", e.From, e.Message)
	case client.EventWarning, client.EventFallback:
		return "warning: " + e.Message
	}
	return e.Message
}
