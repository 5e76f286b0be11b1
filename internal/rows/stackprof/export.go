package stackprof

import (
	"bufio"
	"cmp"
	"compress/gzip"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/google/pprof/profile"

	"trivet/internal/output/render"
)

// KernelSuffix marks kernel frames. Flame graph tools color frames by it.
const KernelSuffix = "_[k]"

// Frames returns the printable names of the user and then the kernel frames,
// outermost first. There is at least one.
func (s *Site) Frames() []string {
	var frames []string
	for _, part := range []struct{ stack, suffix string }{{s.User, ""}, {s.Kernel, KernelSuffix}} {
		for name := range strings.SplitSeq(escape(part.stack), ";") {
			if name == FrameKernel {
				frames = append(frames, name)
			} else if name != "" {
				frames = append(frames, name+part.suffix)
			}
		}
	}
	if frames == nil {
		return []string{FrameNoStack}
	}
	return frames
}

// escape makes text printable. It keeps backslashes single, as in PHP's namespaces.
func escape(text string) string {
	return strings.ReplaceAll(string(render.AppendText(nil, []byte(text))), `\\`, `\`)
}

func (p *Profile) hasTime() bool {
	return p.period > 0 || slices.ContainsFunc(p.samples, func(s Sample) bool { return s.Time > 0 })
}

// WriteFolded writes a sorted line of the form "command;outer;inner weight" for each
// stack. The weight is the count, or nanoseconds if the samples have measured times.
func (p *Profile) WriteFolded(w io.Writer) error {
	measured := p.period == 0 && p.hasTime()
	weights := make(map[string]int64)
	for _, s := range p.samples {
		line := strings.Join(s.Frames(), ";")
		if s.Command != "" {
			line = strings.ReplaceAll(escape(s.Command), ";", `\x3b`) + ";" + line
		}
		if measured {
			weights[line] += int64(s.Time)
		} else {
			weights[line] += s.Count
		}
	}
	out := bufio.NewWriter(w)
	for _, line := range slices.Sorted(maps.Keys(weights)) {
		fmt.Fprintf(out, "%s %d\n", line, weights[line])
	}
	return out.Flush()
}

// WritePprof writes a compressed pprof profile. The fields of a site other than its
// stacks become labels with lower-case names.
func (p *Profile) WritePprof(w io.Writer) error {
	b := builder{locations: make(map[string]*profile.Location), Profile: &profile.Profile{
		SampleType: []*profile.ValueType{{Type: "samples", Unit: "count"}},
		// HasFunctions keeps pprof from looking for the binaries.
		Mapping:   []*profile.Mapping{{ID: 1, File: "[user]", HasFunctions: true}, {ID: 2, File: "[kernel.kallsyms]", HasFunctions: true}},
		Comments:  p.Comments,
		TimeNanos: p.first, DurationNanos: p.last - p.first + int64(p.period),
	}}
	b.PeriodType, b.Period = b.SampleType[0], 1
	if p.period > 0 {
		b.PeriodType, b.Period = &profile.ValueType{Type: "cpu", Unit: "nanoseconds"}, int64(p.period)
		b.SampleType = append(b.SampleType, b.PeriodType)
	} else if p.hasTime() {
		b.SampleType = append(b.SampleType, &profile.ValueType{Type: "time", Unit: "nanoseconds"})
	}
	for _, s := range p.samples {
		b.addSample(s)
	}
	// Profile.Write ignores the error of its last write.
	compressed := gzip.NewWriter(w)
	return cmp.Or(b.WriteUncompressed(compressed), compressed.Close())
}

// A builder assembles a pprof profile with one location per frame name.
type builder struct {
	*profile.Profile
	locations map[string]*profile.Location
}

func (b *builder) addSample(s Sample) {
	out := &profile.Sample{Value: []int64{s.Count, int64(s.Time)}[:len(b.SampleType)], Label: make(map[string][]string)}
	for _, name := range slices.Backward(s.Frames()) {
		out.Location = append(out.Location, b.locate(name))
	}
	for label, value := range map[string]string{
		"node": s.Node, "namespace": s.Namespace, "pod": s.Pod, "container": s.Container, "workload": s.Workload, "command": s.Command,
	} {
		if value != "" {
			out.Label[label] = []string{escape(value)}
		}
	}
	b.Sample = append(b.Sample, out)
}

func (b *builder) locate(name string) *profile.Location {
	if l := b.locations[name]; l != nil {
		return l
	}
	f := &profile.Function{ID: uint64(len(b.Function) + 1), Name: name}
	l := &profile.Location{ID: f.ID, Mapping: b.Mapping[0], Line: []profile.Line{{Function: f}}}
	if strings.HasSuffix(name, KernelSuffix) {
		l.Mapping = b.Mapping[1]
	}
	b.Function, b.Location, b.locations[name] = append(b.Function, f), append(b.Location, l), l
	return l
}
