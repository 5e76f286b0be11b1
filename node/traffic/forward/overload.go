//go:build linux

package forward

import (
	"trivet/node/nodehealth"
	"trivet/node/traffic/httproute"
)

const (
	bypassNote = ", so new connections go to the application until that ends"
	floodHint  = "look for a flood of the pod, or add replicas"
	limitHint  = "look for a flood, or ask an operator to raise the node's "
)

// KeepsPanicking is the warning for a pod whose connections keep hitting a bug.
var KeepsPanicking = Warning{
	Message: "connections keep failing with an internal error of trivet" + bypassNote,
	Hint:    "ask an operator to run `trivet doctor`",
}

var overloadWarnings = map[nodehealth.Cause]Warning{
	nodehealth.Memory:      {"a node is nearly out of memory" + bypassNote, limitHint + "memory limit"},
	nodehealth.Descriptors: {"a node is nearly out of file descriptors" + bypassNote, limitHint + "limit of open files"},
	nodehealth.CPU: {
		Message: "a node is too short of CPU to carry the other callers" + bypassNote,
		Hint:    "ask an operator to raise the CPU that trivet's node requests",
	},
	nodehealth.SourcePorts: {"a pod has no free source port" + bypassNote, floodHint},
	nodehealth.Flows:       {"a pod has too much UDP traffic" + bypassNote, floodHint},
	nodehealth.Panics:      KeepsPanicking,
}

// noteBystander records that traffic which matches no intercept has passed through the process.
func (f *Forwarder) noteBystander() {
	if !f.carriesBystanders.Load() { // a write for each request would make the CPUs contend
		f.carriesBystanders.Store(true)
	}
}

// isShedding is the function for [httproute.Options.Shed].
func (f *Forwarder) isShedding() bool { return f.cfg.Health.Latest().Shed }

// memoryLevel is the function for [httproute.Options.Memory].
func (f *Forwarder) memoryLevel() httproute.MemoryLevel {
	switch d := f.cfg.Health.Measure(); {
	case d.Exhausted == nodehealth.Memory:
		return httproute.MemoryExhausted
	case d.Overload == nodehealth.Memory:
		return httproute.MemoryLow
	}
	return httproute.MemoryAmple
}

// CheckOverload reports whether the pod's ports should be bypassed. If so, it returns the warning for the owners
// of its intercepts.
func (p *Pod) CheckOverload() (_ Warning, overloaded bool) {
	warning, overloaded := overloadWarnings[p.health.Overload()]
	return warning, overloaded
}

// OverloadSeen returns a channel that receives a value when an overload of the pod has begun.
// The end must be polled with CheckOverload.
func (p *Pod) OverloadSeen() <-chan struct{} { return p.overloadSeen }

func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default: // already pending
	}
}
