//go:build linux

package instance

import (
	"maps"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/module/ebpf"
)

// maxVerdicts bounds the processes that a gate remembers.
const maxVerdicts = 1 << 14

// A gate keeps the events of other processes from a guest, which could log them or mix them into any row.
type gate struct {
	fields   *ebpf.SubjectFields
	includes func(ebpf.Subject) bool
	verdicts map[ebpf.Subject]bool
}

// openGate sets the gate of the guest's output, if it needs one.
func (i *Instance) openGate() error {
	switch {
	case i.cfg.Includes == nil || i.cfg.Bundle.Guest() == nil:
	case i.probe.GuestSubject != nil:
		i.outputs[0].gate = &gate{fields: i.probe.GuestSubject, includes: i.cfg.Includes, verdicts: make(map[ebpf.Subject]bool)}
	case i.cfg.Strict:
		return errs.Errorf(codes.FailedPrecondition,
			"the module cannot be limited to workloads, because the events of its WebAssembly program name no process").
			WithHint("declare them with TRIVET_GUEST_EVENT and a field of type trivet_pid or trivet_cgroup, " +
				"or let the module record the whole machine")
	}
	return nil
}

// admits reports whether an event may reach the guest. A nil gate admits all.
func (g *gate) admits(event []byte) bool {
	if g == nil {
		return true
	}
	subject := g.fields.Read(event)
	included, known := g.verdicts[subject]
	if !known {
		if len(g.verdicts) >= maxVerdicts {
			clear(g.verdicts)
		}
		included = g.includes(subject)
		g.verdicts[subject] = included
	}
	return included
}

// forget drops the verdicts that equal included, because processes join and leave workloads.
func (g *gate) forget(included bool) {
	maps.DeleteFunc(g.verdicts, func(_ ebpf.Subject, verdict bool) bool { return verdict == included })
}
