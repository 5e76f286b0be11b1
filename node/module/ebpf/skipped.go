package ebpf

import (
	"fmt"
	"slices"

	"trivet/internal/module/bpfflow"
	"trivet/internal/module/bpfobject"
)

// checkSkipped returns an error if part of the output is written only with the help of
// a skipped program. The module would report no rows, or zeros, as if it had measured them.
func (p *Probe) checkSkipped(attached, skipped []hook) error {
	// A decoder has a single output, which requireOutput has checked.
	if len(skipped) == 0 || p.manifest.Decoder != "" {
		return nil
	}
	written, ok := p.listWritten(attached)
	if !ok {
		return nil
	}
	if all, _ := p.listWritten(slices.Concat(attached, skipped)); len(all) <= len(written) {
		return nil
	}
	// The last program that is added completes the output, so it is needed.
	for i, h := range skipped {
		possible, _ := p.listWritten(slices.Concat(attached, skipped[:i+1]))
		for _, name := range possible {
			if !slices.Contains(written, name) {
				return newError(h.err.Reason, h.Name, fmt.Errorf("output %s stays empty without %s %s", name, h.Attach, h.Target)).
					WithHint("use another kernel, or choose other programs with --program or another output with --map")
			}
		}
	}
	return nil
}

// listWritten returns the output's map or variables if the hooks can write to them.
// ok is false if the programs are too complex to tell.
func (p *Probe) listWritten(hooks []hook) (names []string, ok bool) {
	facts, err := p.analyze(hooks)
	if err != nil {
		return nil, false
	}
	switch poll := p.manifest.Poll; {
	case poll == nil:
		if len(facts.EmitsTo(p.manifest.Events)) > 0 {
			names = append(names, p.manifest.Events)
		}
	case poll.Map != "":
		value := facts.Value(poll.Map)
		writtenInPlace := value != nil && len(value.Cells) > 0
		if facts.Updated[poll.Map] || writtenInPlace {
			names = append(names, poll.Map)
		}
	default:
		for _, v := range p.Poller.variables {
			if _, written := facts.Value(v.Section).Summarize(v.Offset, len(v.Value)); written {
				names = append(names, v.Name)
			}
		}
	}
	return names, true
}

// analyze examines the hooks, given that the hash maps that they do not fill are empty.
func (p *Probe) analyze(hooks []hook) (*bpfflow.Facts, error) {
	programs := bpfobject.TailCallees(&p.spec)
	for _, h := range hooks {
		programs = append(programs, h.Name)
	}
	facts, err := bpfflow.Analyze(&p.spec, programs, true)
	if err != nil {
		return nil, err
	}
	var empty []string
	for name, m := range p.spec.Maps {
		if bpfobject.IsHash(m.Type) && !facts.Updated[name] {
			empty = append(empty, name)
		}
	}
	return bpfflow.Analyze(&p.spec, programs, true, empty...)
}
