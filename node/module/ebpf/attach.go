package ebpf

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"trivet/internal/modbundle"
)

// hooks are the places of cgroups, by the names that manifests have for them.
var hooks = map[string]struct {
	kind ebpf.ProgramType
	at   ebpf.AttachType
}{
	"connect4": {ebpf.CGroupSockAddr, ebpf.AttachCGroupInet4Connect},
	"connect6": {ebpf.CGroupSockAddr, ebpf.AttachCGroupInet6Connect},
	"ingress":  {ebpf.CGroupSKB, ebpf.AttachCGroupInetIngress},
	"egress":   {ebpf.CGroupSKB, ebpf.AttachCGroupInetEgress},
	"sockOps":  {ebpf.SockOps, ebpf.AttachCGroupSockOps},
}

// setKind tells the kernel what a program is for, by its manifest: objects do not say.
func setKind(prog *ebpf.ProgramSpec, x modbundle.Program) error {
	tracing := func(at ebpf.AttachType) {
		prog.Type, prog.AttachType, prog.AttachTo = ebpf.Tracing, at, x.Target
	}
	switch x.Attach {
	case modbundle.Tracepoint:
		prog.Type = ebpf.TracePoint
	case modbundle.RawTracepoint:
		prog.Type = ebpf.RawTracepoint
	case modbundle.BTFTracepoint:
		tracing(ebpf.AttachTraceRawTp)
	case modbundle.Fentry:
		tracing(ebpf.AttachTraceFEntry)
	case modbundle.Fexit:
		tracing(ebpf.AttachTraceFExit)
	case modbundle.Iterator:
		tracing(ebpf.AttachTraceIter)
	case modbundle.Kprobe, modbundle.Kretprobe, modbundle.Uprobe, modbundle.Uretprobe:
		prog.Type = ebpf.Kprobe
	case modbundle.Perf:
		prog.Type = ebpf.PerfEvent
	case modbundle.Cgroup:
		h, ok := hooks[x.Target]
		if !ok {
			return refusal(ReasonTarget, x.Name, fmt.Errorf("cgroups have no place %q", x.Target))
		}
		prog.Type, prog.AttachType = h.kind, h.at
	case modbundle.TCXIngress:
		prog.Type, prog.AttachType = ebpf.SchedCLS, ebpf.AttachTCXIngress
	case modbundle.TCXEgress:
		prog.Type, prog.AttachType = ebpf.SchedCLS, ebpf.AttachTCXEgress
	case modbundle.XDP:
		prog.Type = ebpf.XDP
	default:
		return refusal(ReasonDamaged, x.Name, fmt.Errorf("there is no way to attach a %q", x.Attach))
	}
	return nil
}

// idler is a program for the place of another one, which does nothing and has the kernel go on
// as if it were not there.
func idler(x modbundle.Program) (*ebpf.ProgramSpec, error) {
	goOn := int32(1)
	switch x.Attach {
	case modbundle.Fentry, modbundle.Fexit:
		goOn = 0
	case modbundle.TCXIngress, modbundle.TCXEgress:
		goOn = -1
	}
	prog := &ebpf.ProgramSpec{Name: x.Name, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, goOn), asm.Return()}, License: "GPL"}
	return prog, setKind(prog, x)
}

// attach has a program run at its place.
func attach(prog *ebpf.Program, x modbundle.Program) ([]link.Link, error) {
	switch x.Attach {
	case modbundle.Perf:
		return sample(prog, x.Hertz)
	case modbundle.TCXIngress, modbundle.TCXEgress, modbundle.XDP:
		return onInterface(prog, x)
	}
	l, err := one(prog, x)
	if err != nil {
		return nil, err
	}
	return []link.Link{l}, nil
}

func one(prog *ebpf.Program, x modbundle.Program) (link.Link, error) {
	switch x.Attach {
	case modbundle.Tracepoint:
		if err := showEvents(); err != nil {
			return nil, err
		}
		group, name, _ := strings.Cut(x.Target, "/")
		return link.Tracepoint(group, name, prog, nil)
	case modbundle.RawTracepoint:
		return link.AttachRawTracepoint(link.RawTracepointOptions{Name: x.Target, Program: prog})
	case modbundle.BTFTracepoint, modbundle.Fentry, modbundle.Fexit:
		return link.AttachTracing(link.TracingOptions{Program: prog})
	case modbundle.Iterator:
		return link.AttachIter(link.IterOptions{Program: prog})
	case modbundle.Kprobe:
		return link.Kprobe(x.Target, prog, nil)
	case modbundle.Kretprobe:
		return link.Kretprobe(x.Target, prog, nil)
	case modbundle.Uprobe, modbundle.Uretprobe:
		binary, err := link.OpenExecutable(x.Binary)
		if err != nil {
			return nil, err
		}
		if x.Attach == modbundle.Uprobe {
			return binary.Uprobe(x.Target, prog, nil)
		}
		return binary.Uretprobe(x.Target, prog, nil)
	case modbundle.Cgroup:
		root, err := cgroupRoot()
		if err != nil {
			return nil, err
		}
		return link.AttachCgroup(link.CgroupOptions{Path: root, Attach: hooks[x.Target].at, Program: prog})
	}
	return nil, fmt.Errorf("there is no way to attach a %q", x.Attach)
}

// showEvents has the kernel show its tracepoints as files, where nobody has done so.
func showEvents() error {
	const root = "/sys/kernel/tracing"
	if _, err := os.Stat(root + "/events"); err == nil {
		return nil
	}
	if err := unix.Mount("tracefs", root, "tracefs", unix.MS_NOSUID|unix.MS_NODEV|unix.MS_NOEXEC, ""); err != nil {
		return fmt.Errorf("mount tracefs at %s: %w", root, err)
	}
	return nil
}

// cgroupRoot is where the second version of cgroups is mounted, alone or beside the first.
func cgroupRoot() (string, error) {
	const magic = unix.CGROUP2_SUPER_MAGIC
	for _, path := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
		var fs unix.Statfs_t
		if err := unix.Statfs(path, &fs); err == nil && fs.Type == magic {
			return path, nil
		}
	}
	return "", fmt.Errorf("there are no cgroups of version 2: %w", os.ErrNotExist)
}

// sample has a program run so many times a second on each CPU that works.
func sample(prog *ebpf.Program, hertz int) (links []link.Link, err error) {
	defer func() {
		if err != nil {
			for _, l := range links {
				err = errors.Join(err, l.Close())
			}
			links = nil
		}
	}()
	for cpu := range runtime.NumCPU() {
		attr := &unix.PerfEventAttr{
			Type: unix.PERF_TYPE_SOFTWARE, Config: unix.PERF_COUNT_SW_CPU_CLOCK, Size: unix.PERF_ATTR_SIZE_VER5,
			Sample: uint64(hertz), Bits: unix.PerfBitFreq,
		}
		fd, err := unix.PerfEventOpen(attr, -1, cpu, -1, unix.PERF_FLAG_FD_CLOEXEC)
		if errors.Is(err, unix.ENODEV) {
			continue // switched off
		}
		if err != nil {
			return links, fmt.Errorf("sample CPU %d: %w", cpu, err)
		}
		l, err := link.AttachRawLink(link.RawLinkOptions{Target: fd, Program: prog, Attach: ebpf.AttachPerfEvent})
		err = errors.Join(err, unix.Close(fd)) // the link keeps it
		if err != nil {
			return links, err
		}
		links = append(links, l)
	}
	return links, nil
}

func onInterface(prog *ebpf.Program, x modbundle.Program) ([]link.Link, error) {
	index, err := interfaceIndex(x.Target)
	if err != nil {
		return nil, err
	}
	var l link.Link
	switch x.Attach {
	case modbundle.XDP:
		l, err = link.AttachXDP(link.XDPOptions{Program: prog, Interface: index})
	case modbundle.TCXIngress:
		l, err = link.AttachTCX(link.TCXOptions{Program: prog, Interface: index, Attach: ebpf.AttachTCXIngress})
	default:
		l, err = link.AttachTCX(link.TCXOptions{Program: prog, Interface: index, Attach: ebpf.AttachTCXEgress})
	}
	if err != nil {
		return nil, err
	}
	return []link.Link{l}, nil
}
