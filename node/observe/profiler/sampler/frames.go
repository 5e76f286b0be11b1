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

// convertTraces names the frames of the traces of one process.
func (s *sampler) convertTraces(pid, localPID uint32, traces []trace, table *frameTable) []Sample {
	ids, origins := make(map[unique.Handle[libpf.Frame]]uint32), make(map[unique.Handle[libpf.Frame]]origin)
	var native []unique.Handle[libpf.Frame]
	var locations []symbols.Location
	for _, t := range traces {
		for _, handle := range t.frames {
			if _, known := ids[handle]; known {
				continue
			}
			f := handle.Value()
			if name := nameFrame(&f); name != "" {
				ids[handle] = table.add(name)
				if f.Type != libpf.KernelFrame && name[0] != '[' {
					origins[handle] = findRuntimeOrigin(&f, name)
				}
				continue
			}
			m := f.Mapping.Value()
			// Native frames are resolved below in one batch. The placeholder keeps duplicates out of it.
			ids[handle], native = 0, append(native, handle)
			locations = append(locations, symbols.Location{
				Inodes: s.unwinder.findFile(m.File.Value().FileID).inodes, Offset: uint64(f.AddressOrLineno) - uint64(m.Start) + m.FileOffset,
			})
		}
	}
	if len(native) > 0 {
		for i, name := range s.symbols.Resolve(localPID, locations) {
			file := s.unwinder.findFile(native[i].Value().Mapping.Value().File.Value().FileID)
			ids[native[i]], origins[native[i]] = table.add(name), file.findOrigin(name)
		}
	}
	running, _ := s.unwinder.loader.running.Load(libpf.PID(localPID))
	samples := make([]Sample, len(traces))
	for i, t := range traces {
		out := &samples[i]
		*out = Sample{PID: pid, Command: t.command.String(), Count: 1}
		var best, bestCaller origin
		for _, handle := range slices.Backward(t.frames) {
			if handle.Value().Type == libpf.KernelFrame {
				out.Kernel = append(out.Kernel, ids[handle])
				continue
			}
			out.User, best = append(out.User, ids[handle]), max(best, origins[handle])
			// The running function is not its own caller, even if it is recursive.
			if o := origins[handle]; o >= max(bestCaller, nativeStandard) && ids[handle] != ids[t.frames[0]] {
				bestCaller, out.Caller = o, uint32(len(out.User))
			}
		}
		if r, ok := running.(*runtimeFile); ok {
			// The code of a JIT compiler ends the stack, unless the library can read it.
			runsProgram := slices.ContainsFunc(out.User, func(id uint32) bool {
				return table.names[id] == r.symbol || table.names[id] == stackprof.FrameTruncated
			})
			out.Runtime, out.Unread = Runtime{r.name, r.reason}, runsProgram && best < runtimeStandard
		}
	}
	return samples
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
	if len(name) > maxName {
		name = name[:maxName] + "..."
	}
	return strings.ReplaceAll(name, ";", ",")
}
