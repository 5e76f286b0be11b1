package modpolicy

import (
	"cmp"
	"math"
	"os"
	"runtime"

	"github.com/cilium/ebpf"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
)

// Limits holds a node's ceilings, which no manifest can raise. Zero selects a default.
type Limits struct {
	AllowPrivileged bool   `json:"allowPrivileged,omitempty" doc:"Allow privileged modules, which can change the system, for example by dropping packets or sending signals."`
	MaxMapMiB       uint32 `json:"maxMapMiB,omitempty" doc:"Maximum kernel memory for each module's eBPF maps and buffers, in MiB. Defaults to 192 MiB plus 2 MiB per CPU."`
	MaxCPUPercent   uint32 `json:"maxCPUPercent,omitempty" doc:"Maximum CPU budget that a module's manifest can request, as a percentage of one CPU. Defaults to 200 (two CPUs) or a tenth of the machine's CPUs, whichever is greater."`
}

// CPUPercent returns MaxCPUPercent or its default.
func (l Limits) CPUPercent() int { return cmp.Or(int(l.MaxCPUPercent), max(200, 10*runtime.NumCPU())) }

// Admit returns an error if the manifest asks for more than the node allows.
func (l Limits) Admit(m *modbundle.Manifest) error {
	switch {
	case m.Privileged && !l.AllowPrivileged:
		return errs.Errorf(codes.PermissionDenied, "module is privileged, but modules.allowPrivileged is off on this node").
			WithHint("enable it in the node's configuration or the chart's values, or start trivet dev with --allow-privileged")
	case m.Budget.CPU > l.CPUPercent():
		return errs.Errorf(codes.ResourceExhausted, "budget.cpu is %d, but modules.maxCPUPercent is %d on this node",
			m.Budget.CPU, l.CPUPercent()).
			WithHint("lower the budget or raise the node's limit")
	}
	return nil
}

// CheckMaps returns an error if the full maps would exceed the limit on a machine
// with the given number of possible CPUs. perfBytes is the size of each CPU's perf
// buffer, if any.
//
// Programs cannot create maps, so specs contains all inner maps.
func (l Limits) CheckMaps(specs map[string]*ebpf.MapSpec, cpus, perfBytes int) error {
	total := float64(cpus) * roundToPower(float64(perfBytes))
	largest, largestSize := "the perf buffers", total
	for name, spec := range specs {
		size := estimateBytes(spec, float64(cpus))
		total += size
		if size > largestSize {
			largest, largestSize = "map "+name, size
		}
	}
	const mib = 1 << 20
	if limit := cmp.Or(int(l.MaxMapMiB), 192+2*cpus); total > float64(limit)*mib {
		return errs.Errorf(codes.ResourceExhausted, "maps need %.0f MiB of kernel memory (%.0f MiB for %s), limit is %d MiB",
			math.Ceil(total/mib), largestSize/mib, largest, limit).
			WithHint("set smaller sizes under maps in module.yaml, or raise modules.maxMapMiB on nodes")
	}
	return nil
}

// Sizes in bytes, from the kernel's kernel/bpf directory.
const (
	pointerSize = 8
	bucketSize  = 16 // struct bucket
	elementSize = 48 // struct htab_elem; the headers of other elements are smaller
	// storageOwners is an assumption: local storage grows with the tasks or sockets.
	storageOwners = 16384
)

// estimateBytes returns the kernel memory of a full map. It uses floating point
// because the dimensions of a malformed map overflow integers.
func estimateBytes(m *ebpf.MapSpec, cpus float64) float64 {
	if m == nil {
		return 0
	}
	align := func(n uint32) float64 { return math.Ceil(float64(n)/8) * 8 }
	entries, key, value := float64(m.MaxEntries), align(m.KeySize), max(align(m.ValueSize), pointerSize)
	page := float64(os.Getpagesize())
	size := page + estimateBytes(m.InnerMap, cpus) // the template is created once
	element := elementSize + key + value
	switch m.Type {
	case ebpf.RingBuf, ebpf.UserRingbuf:
		return size + entries + 2*entries/page*pointerSize
	case ebpf.Arena:
		return size + entries*page
	case ebpf.Array, ebpf.Queue, ebpf.Stack, ebpf.ProgramArray, ebpf.PerfEventArray, ebpf.CGroupArray, ebpf.ArrayOfMaps:
		return size + entries*value
	case ebpf.BloomFilter:
		return size + roundToPower(3*entries) // with the maximum of 15 hash functions
	case ebpf.PerCPUArray:
		return size + entries*(pointerSize+cpus*value)
	case ebpf.PerCPUHash, ebpf.LRUCPUHash:
		element = elementSize + key + pointerSize + cpus*value
	case ebpf.Hash, ebpf.LRUHash:
		size += cpus * element // spare elements
	case ebpf.LPMTrie:
		entries *= 2 // intermediate nodes
	case ebpf.SkStorage, ebpf.TaskStorage, ebpf.InodeStorage, ebpf.CgroupStorage, ebpf.CGroupStorage, ebpf.PerCPUCGroupStorage:
		entries = storageOwners
	}
	const noPrealloc = 1 // BPF_F_NO_PREALLOC
	if m.Flags&noPrealloc != 0 {
		element = roundToPower(element + pointerSize) // slab size classes
	}
	return size + roundToPower(entries)*bucketSize + entries*element
}

func roundToPower(n float64) float64 { return math.Exp2(math.Ceil(math.Log2(n))) }
