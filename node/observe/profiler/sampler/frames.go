//go:build linux

package sampler

import (
	"path"
	"slices"
	"strings"
	"unique"

	"go.opentelemetry.io/ebpf-profiler/libpf"
	"go.opentelemetry.io/ebpf-profiler/process"

	"trivet/internal/rows/stackprof"
	"trivet/internal/stringsx"
	"trivet/node/observe/symbols"
)

// maxName limits the name of a function or of its source file, in bytes.
const maxName = 300

// A frameTable collects the distinct frames of a report.
type frameTable struct {
	names []string
	ids   map[string]uint32
}

func (t *frameTable) add(name string) uint32 {
	id, known := t.ids[name]
	if !known {
		id = uint32(len(t.names))
		t.ids[name], t.names = id, append(t.names, name)
	}
	return id
}

// A frameIndex describes the distinct frames of one process.
type frameIndex struct {
	table   *frameTable
	ids     map[unique.Handle[libpf.Frame]]uint32 // in table
	origins map[unique.Handle[libpf.Frame]]origin
}

// addNamed adds a frame whose name needs no symbol table, and reports whether it is such a frame.
func (x frameIndex) addNamed(handle unique.Handle[libpf.Frame]) bool {
	f := handle.Value()
	name := nameFrame(&f)
	if name == "" {
		return false
	}
	x.ids[handle] = x.table.add(name)
	if f.Type != libpf.KernelFrame && name[0] != '[' {
		x.origins[handle] = findRuntimeOrigin(&f, name)
	}
	return true
}

// setStacks sets the stacks and the caller of out. It returns the highest origin of the user frames.
func (x frameIndex) setStacks(out *Sample, frames libpf.Frames) origin {
	var best, bestCaller origin
	for _, handle := range slices.Backward(frames) {
		id, o := x.ids[handle], x.origins[handle]
		if handle.Value().Type == libpf.KernelFrame {
			out.Kernel = append(out.Kernel, id)
			continue
		}
		out.User = append(out.User, id)
		best = max(best, o)
		// The running function is not its own caller, even if it is recursive.
		if o >= max(bestCaller, nativeStandard) && id != x.ids[frames[0]] {
			bestCaller, out.Caller = o, uint32(len(out.User))
		}
	}
	return best
}

// convertTraces names the frames of the traces of one process.
func (s *sampler) convertTraces(pid, localPID uint32, traces []trace, table *frameTable) []Sample {
	index := frameIndex{
		table:   table,
		ids:     make(map[unique.Handle[libpf.Frame]]uint32),
		origins: make(map[unique.Handle[libpf.Frame]]origin),
	}
	s.indexFrames(index, localPID, traces)
	running, _ := s.unwinder.loader.running.Load(libpf.PID(localPID))
	samples := make([]Sample, len(traces))
	for i, t := range traces {
		out := &samples[i]
		*out = Sample{PID: pid, Command: t.command.String(), Count: 1}
		best := index.setStacks(out, t.frames)
		if r, ok := running.(*runtimeFile); ok {
			// The code of a JIT compiler ends the stack, unless the library can read it.
			runsProgram := slices.ContainsFunc(out.User, func(id uint32) bool {
				return table.names[id] == r.symbol || table.names[id] == stackprof.FrameTruncated
			})
			out.Runtime = Runtime{Name: r.name, Reason: r.reason}
			out.Unread = runsProgram && best < runtimeStandard
		}
	}
	return samples
}

// indexFrames adds all frames of the traces of one process to x.
func (s *sampler) indexFrames(x frameIndex, localPID uint32, traces []trace) {
	var native []unique.Handle[libpf.Frame]
	var locations []symbols.Location
	for _, t := range traces {
		for _, handle := range t.frames {
			if _, known := x.ids[handle]; known {
				continue
			}
			if x.addNamed(handle) {
				continue
			}
			// Native frames are resolved below in one batch. The placeholder keeps duplicates out of it.
			x.ids[handle] = 0
			native = append(native, handle)
			locations = append(locations, s.locateFrame(handle.Value()))
		}
	}
	if len(native) > 0 {
		for i, name := range s.symbols.Resolve(localPID, locations) {
			file := s.unwinder.findFile(native[i].Value().Mapping.Value().File.Value().FileID)
			x.ids[native[i]], x.origins[native[i]] = x.table.add(name), file.findOrigin(name)
		}
	}
}

// locateFrame returns the file and the offset of a native frame.
func (s *sampler) locateFrame(f libpf.Frame) symbols.Location {
	m := f.Mapping.Value()
	return symbols.Location{
		Inodes: s.unwinder.findFile(m.File.Value().FileID).inodes,
		Offset: uint64(f.AddressOrLineno) - uint64(m.Start) + m.FileOffset,
	}
}

// nameFrame returns the name of a frame, or "" if that is in the symbols of its file. The
// function of a runtime such as Python is followed by its source file in parentheses.
func nameFrame(f *libpf.Frame) string {
	function := f.FunctionName.String()
	switch {
	case f.Type.IsAbort():
		return stackprof.FrameTruncated
	case f.Type == libpf.NativeFrame && function == "" && f.Mapping.Valid():
		if f.Mapping.Value().File.Value().FileName.String() == process.VdsoPathName {
			return "[vdso]"
		}
		return ""
	case function == "":
		return stackprof.FrameUnknown
	case f.Type == libpf.HotSpotFrame && f.SourceFile.String() != "":
		// Shorten "int shop.Cart.add(shop.Item, int)".
		function, _, _ = strings.Cut(function, "(")
		function = function[strings.LastIndexByte(function, ' ')+1:]
	}
	if file := f.SourceFile.String(); file != "" {
		return cleanName(function) + " (" + cleanName(path.Base(file)) + ")"
	}
	return cleanName(function)
}

func cleanName(name string) string {
	return strings.ReplaceAll(stringsx.Truncate(name, maxName), ";", ",")
}
