package intercept

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"trivet/client"
	"trivet/internal/errs"
	"trivet/internal/render"
)

// Events that the CLI adds to those of the session.
const (
	eventCreated client.EventKind = "created" // the manager accepted the intercept
	eventStarted client.EventKind = "started" // the user's command started
	eventExited  client.EventKind = "exited"  // the user's command exited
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
	BytesIn    *uint64          `json:"bytesIn,omitempty"`
	BytesOut   *uint64          `json:"bytesOut,omitempty"`
	DurationMs *float64         `json:"durationMs,omitempty"`
	Pid        int              `json:"pid,omitempty"`
	ExitCode   *int             `json:"exitCode,omitempty"`
	Count      uint64           `json:"count,omitempty"`
	Missed     uint64           `json:"missed,omitempty"`
	Withheld   []string         `json:"withheld,omitempty"`
}

// A reporter prints events, one per line. Printing is safe for concurrent use.
type reporter struct {
	jsonl bool
	now   func() time.Time
	// opened is set once the intercept has been created.
	opened bool

	mu  sync.Mutex
	out io.Writer // guarded by mu
}

// start prints the session's events in the background until stop is called.
func (r *reporter) start(ctx context.Context, s *client.Session) (stop func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	done := make(chan struct{})
	go func() {
		defer close(done)
		r.printEvents(ctx, s)
	}()
	return func() { cancel(); <-done }
}

// printEvents prints events until the session is closed or ctx is done.
func (r *reporter) printEvents(ctx context.Context, s *client.Session) {
	noWait, cancel := context.WithCancel(ctx)
	cancel()
	var buf bytes.Buffer
	batch := &reporter{out: &buf, jsonl: r.jsonl, now: r.now}
	for ctx.Err() == nil {
		first, err := s.Next(ctx)
		if err != nil {
			return
		}
		if first.From.IsValid() {
			time.Sleep(batchInterval)
		}
		batch.event(first)
		for range maxBatch - 1 {
			e, err := s.Next(noWait)
			if err != nil {
				break
			}
			batch.event(e)
		}
		r.mu.Lock()
		_, _ = r.out.Write(buf.Bytes()) // see show
		r.mu.Unlock()
		buf.Reset()
	}
}

// closeSession closes s, even if ctx is done, and prints its remaining events. A
// failure is only a warning, because the manager expires abandoned sessions.
func (r *reporter) closeSession(ctx context.Context, s *client.Session) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	if err := s.Close(ctx); err != nil {
		r.event(client.Event{
			Kind: client.EventWarning, Message: "failed to close the session: " + render.Cause(err),
			Hint: "the manager removes the intercept when the session expires",
		})
	}
	if !r.opened {
		return
	}
	for e, err := s.Next(ctx); err == nil; e, err = s.Next(ctx) {
		// A stream can still connect while the session is closing.
		if e.Kind != client.EventConnected {
			r.event(e)
		}
	}
}

func (r *reporter) event(e client.Event) {
	if e.Time.IsZero() {
		e.Time = r.now()
	}
	v := eventView{
		Event: e.Kind, Time: e.Time.UTC(), Intercept: e.Intercept, Server: e.Server, Address: e.Address,
		Message: render.Clean(e.Message), Hint: e.Hint, Reason: errs.Reason(e.Err), Connection: e.ID, Count: e.Count, Missed: e.Missed,
	}
	if e.From.IsValid() {
		v.From = e.From.String()
	}
	if e.Kind == client.EventClosed {
		ms := float64(e.Duration.Microseconds()) / 1000
		v.BytesIn, v.BytesOut, v.DurationMs = &e.BytesIn, &e.BytesOut, &ms
	}
	r.show(v, eventText(e))
}

func (r *reporter) created(i *client.Intercept) {
	r.opened = true
	info := i.Info()
	spec := info.GetSpec()
	port := spec.GetServicePortName()
	if port == "" {
		port = fmt.Sprint(spec.GetContainerPort())
	}
	text := fmt.Sprintf("intercept %s: %s (%s) port %s -> %s:%d", spec.GetName(), spec.GetAgent(), spec.GetNamespace(),
		port, spec.GetTargetHost(), spec.GetTargetPort())
	if traffic := describeTraffic(i.Spec().Filter.String(), i.Spec().Wiretap); traffic != "" {
		text += " (" + traffic + ")"
	}
	r.show(eventView{
		Event: eventCreated, Time: r.now().UTC(), Intercept: spec.GetName(), ID: info.GetId(),
		Session: info.GetClientSession().GetSessionId(),
	}, text)
}

// withheldEnv warns about workload variables that the command does not receive.
func (r *reporter) withheldEnv(intercept string, names []string) {
	v := eventView{
		Event: client.EventWarning, Time: r.now().UTC(), Intercept: intercept, Withheld: names,
		Message: "workload environment variables withheld: " + strings.Join(names, ", "),
		Hint:    "they can affect local programs; if you trust the workload, pass them with --allow-env NAME",
	}
	r.show(v, "warning: "+v.Message)
}

func (r *reporter) started(pid int, name string) {
	r.show(eventView{Event: eventStarted, Time: r.now().UTC(), Pid: pid}, fmt.Sprintf("started %s (pid %d)", name, pid))
}

func (r *reporter) exited(pid, code int) {
	r.show(eventView{Event: eventExited, Time: r.now().UTC(), Pid: pid, ExitCode: &code},
		fmt.Sprintf("command exited with code %d", code))
}

// show prints one event. It ignores write errors, which should not end an
// intercept.
func (r *reporter) show(v eventView, text string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.jsonl {
		fmt.Fprintln(r.out, render.Clean(text))
		if v.Hint != "" {
			fmt.Fprintln(r.out, "  "+render.Clean(v.Hint))
		}
		return
	}
	// Marshaling an eventView cannot fail.
	data, _ := json.Marshal(v)
	fmt.Fprintf(r.out, "%s\n", data)
}

// eventText formats an event for text output.
func eventText(e client.Event) string {
	text := ""
	if e.Missed > 0 {
		text = fmt.Sprintf("(%d connection events omitted) ", e.Missed)
	}
	switch e.Kind {
	case client.EventConnected:
		return text + fmt.Sprintf("connected to server %s (%s)", e.Server, e.Address)
	case client.EventReconnecting:
		return text + "reconnecting: " + e.Message
	case client.EventActive:
		return text + fmt.Sprintf("intercept %s is active: %s", e.Intercept, e.Message)
	case client.EventWaiting, client.EventNoAgent:
		return text + fmt.Sprintf("intercept %s: %s", e.Intercept, e.Message)
	case client.EventConnection:
		return text + fmt.Sprintf("connection %d from %s", e.ID, e.From)
	case client.EventClosed:
		text += fmt.Sprintf("connection %d closed after %s, %s in, %s out", e.ID, e.Duration.Round(time.Millisecond),
			render.Bytes(e.BytesIn), render.Bytes(e.BytesOut))
		if e.Message != "" {
			text += " (" + e.Message + ")"
		}
		return text
	case client.EventRefused:
		return text + fmt.Sprintf("refused a connection from %s: %s", e.From, e.Message)
	case client.EventWarning, client.EventFallback:
		return text + "warning: " + e.Message
	}
	return text + e.Message
}
