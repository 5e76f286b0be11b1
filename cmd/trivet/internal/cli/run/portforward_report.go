package run

import (
	"fmt"
	"sync"
	"time"

	"trivet/client"
	"trivet/internal/render"
)

// forwardEvent is one line of -o jsonl output. Scripts depend on its field names.
type forwardEvent struct {
	Event   string    `json:"event"` // forwarding, waiting or connection-failed
	Time    time.Time `json:"time"`
	Address string    `json:"address,omitempty"`
	Port    string    `json:"port"`
	Pod     string    `json:"pod,omitempty"`
	Node    string    `json:"node,omitempty"`
	Reason  string    `json:"reason,omitempty"`
	Message string    `json:"message"`
}

// A reporter prints status changes and failures. It is safe for concurrent use.
type reporter struct {
	now       func() time.Time
	listeners []listener

	mu      sync.Mutex
	printer *render.Printer // guarded by mu
}

func (r *reporter) printStatus(s client.PortStatus) {
	if s.Err != nil {
		r.print(forwardEvent{Event: "waiting", Port: s.Port, Pod: s.Pod, Node: s.Node, Message: "Waiting for port " + s.Port}, s.Err)
		return
	}
	for _, ln := range r.listeners {
		if ln.remote == s.Port {
			r.print(forwardEvent{
				Event: "forwarding", Address: ln.Addr().String(), Port: s.Port, Pod: s.Pod, Node: s.Node,
				Message: fmt.Sprintf("Forwarding from %s -> %s (pod %s on %s)", ln.Addr(), s.Port, s.Pod, s.Node),
			}, nil)
		}
	}
}

func (r *reporter) printFailure(ln listener, err error) {
	address := ln.Addr().String()
	r.print(forwardEvent{Event: "connection-failed", Address: address, Port: ln.remote, Message: "Connection to " + address + " failed"}, err)
}

// print writes e. In text format, an event with an error goes to standard error.
func (r *reporter) print(e forwardEvent, err error) {
	if err != nil {
		details := client.Details(err)
		e.Reason, e.Message = details.Reason, e.Message+": "+details.Message
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case r.printer.Format == render.JSONL:
		e.Time = r.now()
		_ = r.printer.WriteLine(e) // forwarding does not depend on the output
	case err != nil:
		r.printer.Notef("%s", render.Clean(e.Message))
	default:
		fmt.Fprintln(r.printer.Out, render.Clean(e.Message))
	}
}
