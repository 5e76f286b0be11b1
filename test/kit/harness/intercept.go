//go:build linux

package harness

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/internal/notify"
	"trivet/test/kit/wait"
)

// An Event is one line of output from "trivet intercept -o jsonl".
type Event struct {
	Event      string    `json:"event"`
	Time       time.Time `json:"time"`
	ID         string    `json:"id"`
	Session    string    `json:"session"`
	Server     string    `json:"server"`
	Address    string    `json:"address"`
	Message    string    `json:"message"`
	Hint       string    `json:"hint"`
	Reason     string    `json:"reason"`
	From       string    `json:"from"`
	Route      string    `json:"route"`
	Connection uint64    `json:"connection"`
	BytesIn    uint64    `json:"bytesIn"`
	BytesOut   uint64    `json:"bytesOut"`
	Missed     uint64    `json:"missed"`
	Method     string    `json:"method"`
	Path       string    `json:"path"`
	Status     int       `json:"status"`
	GRPCStatus string    `json:"grpcStatus"`
	Count      uint64    `json:"count"`
}

// An Intercept is a running "trivet intercept" command.
type Intercept struct {
	*Process
	Name string
	// ID and Session identify the intercept and its client session. They are set by
	// [Cluster.Intercept].
	ID, Session string

	events eventLog
}

// eventLog is an io.Writer that parses one Event per line.
type eventLog struct {
	mu        sync.Mutex
	partial   []byte        // guarded by mu; the incomplete last line
	all       []Event       // guarded by mu
	decodeErr error         // guarded by mu
	wake      notify.Signal // broadcast at each event
}

func (e *eventLog) Write(p []byte) (int, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.partial = append(e.partial, p...)
	for {
		line, rest, complete := bytes.Cut(e.partial, []byte("\n"))
		if !complete {
			return len(p), nil
		}
		var ev Event
		if err := json.Unmarshal(line, &ev); err != nil && e.decodeErr == nil {
			e.decodeErr = fmt.Errorf("decode event %q: %w", line, err)
		}
		e.all, e.partial = append(e.all, ev), bytes.Clone(rest)
		e.wake.Broadcast()
	}
}

// InterceptOptions are the arguments of "trivet intercept".
type InterceptOptions struct {
	// Name is the intercept's name. Port is the workload port, by default PortName.
	Name, Port string
	// Context is the CLI context, by default ClientContext.
	Context string
	// Attach is the index of the server to connect to first. With -1, the command uses the
	// context's servers, and so learns of new ones.
	Attach int
	// LocalPort receives the intercepted traffic.
	LocalPort int
	// Own keeps the default of the CLI. Otherwise, --all applies unless Args choose the requests.
	Own bool
	// Args are appended to the command line.
	Args []string
}

func (o InterceptOptions) args(c *Cluster) []string {
	port := o.Port
	if port == "" {
		port = PortName
	}
	args := []string{"intercept", Workload, "--name", o.Name, "--port", strconv.Itoa(o.LocalPort) + ":" + port, "-o", "jsonl"}
	if c.CLINet == nil && o.Attach >= 0 {
		for _, address := range slices.Concat(c.Dev.Addresses[o.Attach:], c.Dev.Addresses[:o.Attach]) {
			args = append(args, "--server", address)
		}
	}
	if o.Own {
		return append(args, o.Args...)
	}
	return append(args, WithAll(o.Args)...)
}

// WithAll adds --all to the flags of an intercept, unless they have an HTTP condition.
func WithAll(flags []string) []string {
	if slices.ContainsFunc(flags, regexp.MustCompile(`^(-H|-X|--header|--route|--method|--key)(=|$)`).MatchString) {
		return flags
	}
	return append([]string{"--all"}, flags...)
}

// StartIntercept starts an intercept without waiting for it to become active. The
// command is stopped when the test ends.
func (c *Cluster) StartIntercept(t testing.TB, o InterceptOptions) *Intercept {
	t.Helper()
	if o.Context == "" {
		o.Context = ClientContext
	}
	return LaunchIntercept(t, o.Name, Command{Path: orBinary(t, c.CLIBinary), Args: o.args(c), Env: c.Env(o.Context), Net: c.CLINet})
}

// LaunchIntercept starts a command that prints the events of the named intercept.
func LaunchIntercept(t testing.TB, name string, c Command) *Intercept {
	t.Helper()
	i := &Intercept{Name: name}
	c.Name, c.Stdout = "intercept-"+name, &i.events
	i.Process = Launch(t, c)
	return i
}

// activeTimeout bounds the activation of an intercept, including starting its
// agent.
const activeTimeout = 30 * time.Second

// Intercept starts an intercept and waits until a request reaches the [Local]
// backend.
func (c *Cluster) Intercept(t testing.TB, o InterceptOptions) *Intercept {
	t.Helper()
	i := c.StartIntercept(t, o)
	created := i.Await(t, activeTimeout, "created", 0)
	i.ID, i.Session = created.ID, created.Session
	i.Await(t, activeTimeout, "active", 0)
	d := c.V4
	if o.Port == AdminPortName {
		d = c.Admin
	}
	wait.For(t, activeTimeout, "requests reach the local process", func() error {
		return CheckBackend([]Response{d.Get(t.Context())}, Local)
	})
	return i
}

// Mark returns the number of events so far, for use as the from argument of other
// methods.
func (i *Intercept) Mark() int {
	i.events.mu.Lock()
	defer i.events.mu.Unlock()
	return len(i.events.all)
}

// All returns the events starting at index from.
func (i *Intercept) All(from int) []Event {
	i.events.mu.Lock()
	defer i.events.mu.Unlock()
	return slices.Clone(i.events.all[min(from, len(i.events.all)):])
}

// Events is like All but returns only events of the given kind.
func (i *Intercept) Events(kind string, from int) []Event {
	var out []Event
	for _, e := range i.All(from) {
		if e.Event == kind {
			out = append(out, e)
		}
	}
	return out
}

// Await returns the first event of the given kind at or after index from. It fails
// the test if none arrives within d.
func (i *Intercept) Await(t testing.TB, d time.Duration, kind string, from int) Event {
	t.Helper()
	e, err := i.await(Deadline(t, d), kind, from)
	if err != nil {
		t.Fatal(err)
	}
	return e
}

func (i *Intercept) await(ctx context.Context, kind string, from int) (Event, error) {
	for {
		i.events.mu.Lock()
		wake, decodeErr := i.events.wake.Next(), i.events.decodeErr
		i.events.mu.Unlock()
		if decodeErr != nil {
			return Event{}, decodeErr
		}
		running := i.Running()
		if got := i.Events(kind, from); len(got) > 0 {
			return got[0], nil
		}
		if !running {
			return Event{}, fmt.Errorf("intercept %s exited before event %q: exit code %d, %s",
				i.Name, kind, i.ExitState().ExitCode(), i.Stderr())
		}
		select {
		case <-wake:
		case <-i.Done():
		case <-ctx.Done():
			return Event{}, fmt.Errorf("intercept %s: wait for event %q: %w", i.Name, kind, ctx.Err())
		}
	}
}

// exitInterrupted is the exit code after SIGINT.
const exitInterrupted = 130

// Interrupt sends SIGINT to the command, waits for it to exit and checks the exit
// code.
func (i *Intercept) Interrupt(t testing.TB) {
	t.Helper()
	if err := i.Signal(syscall.SIGINT); err != nil {
		t.Fatal(err)
	}
	code, err := i.Wait(Deadline(t, launch.StopTimeout))
	if err != nil {
		t.Fatal(err)
	}
	if code != exitInterrupted {
		t.Fatalf("intercept %s: exit code after SIGINT = %d, want %d: %s", i.Name, code, exitInterrupted, i.Stderr())
	}
}
