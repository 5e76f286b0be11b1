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
	AllowPrivileged bool   `json:"allowPrivileged,omitempty" doc:"Permit modules that can change the system."`
	MaxMapMiB       uint32 `json:"maxMapMiB,omitempty" doc:"Kernel memory of each module's maps and buffers. Defaults to 192 plus 2 for each CPU."`
	MaxCPUPercent   uint32 `json:"maxCPUPercent,omitempty" doc:"Largest CPU budget of a module, in percent of one CPU. Defaults to two CPUs or a tenth of the machine, whichever is more."`
	MaxModules      uint32 `json:"maxModules,omitempty" doc:"Number of modules that run at once. Defaults to 32."`
}

// CPUPercent returns MaxCPUPercent or its default.
func (l Limits) CPUPercent() int { return cmp.Or(int(l.MaxCPUPercent), max(200, 10*runtime.NumCPU())) }

// Modules returns MaxModules or its default.
func (l Limits) Modules() int { return cmp.Or(int(l.MaxModules), 32) }

// Admit returns an error if a module may not start beside the given number of others.
func (l Limits) Admit(m *modbundle.Manifest, others int) error {
	switch limit := l.Modules(); {
	case m.Privileged && !l.AllowPrivileged:
		return errs.Errorf(codes.PermissionDenied, "module is privileged, but modules.allowPrivileged is off on this node").
			WithHint("enable it in the node's configuration or the chart's values")
	case m.Budget.CPU > l.CPUPercent():
		return errs.Errorf(codes.ResourceExhausted, "budget.cpu is %d, but modules.maxCPUPercent is %d on this node", m.Budget.CPU, l.CPUPercent()).
			WithHint("lower the budget or raise the node's limit")
	case others >= limit:
		return errs.Errorf(codes.ResourceExhausted, "node has reached modules.maxModules, which is %d", limit).
			WithHint("undeploy a module or raise the node's limit")
	}
	return nil
}

// CheckMaps returns the size of the full maps in MiB, or an error if it exceeds the limit on a machine
// with the given number of possible CPUs. perfBytes is the size of each CPU's perf
// buffer, if any.
//
// Programs cannot create maps, so specs contains all inner maps.
func (l Limits) CheckMaps(specs map[string]*ebpf.MapSpec, cpus, perfBytes int) (uint32, error) {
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
	if limit := l.mapLimit(cpus); total > float64(limit)*mib {
		return 0, errs.Errorf(codes.ResourceExhausted, "maps need %.0f MiB of kernel memory (%.0f MiB for %s), limit is %d MiB",
			math.Ceil(total/mib), largestSize/mib, largest, limit).
			WithHint("set smaller sizes under maps in module.yaml, or raise modules.maxMapMiB on nodes or --max-map-mib for 'module run'")
	}
	return uint32(math.Ceil(total / mib)), nil
}

func (l Limits) mapLimit(cpus int) int { return cmp.Or(int(l.MaxMapMiB), 192+2*cpus) }

// nodeMapFactor relates the map memory of all modules to that of one.
const nodeMapFactor = 4

// CheckNodeMaps returns an error if a node's modules may not use totalMiB for their maps.
// memoryMiB is all the memory that they share, or 0 if it has no limit.
func (l Limits) CheckNodeMaps(totalMiB, cpus, memoryMiB int) error {
	// The OOM killer does not see whose maps fill the memory, and would kill other modules.
	if memoryMiB > 0 && totalMiB > memoryMiB/4*3 {
		return errs.Errorf(codes.ResourceExhausted, "maps of all modules need %d MiB of kernel memory, more than three quarters of modules.maxMemoryMiB, which is %d", totalMiB, memoryMiB).
			WithHint("undeploy a module, set smaller sizes under maps in module.yaml, or raise modules.maxMemoryMiB and the node's own memory limit")
	}
	if limit := nodeMapFactor * l.mapLimit(cpus); totalMiB > limit {
		return errs.Errorf(codes.ResourceExhausted, "maps of all modules need %d MiB of kernel memory, the node's limit is %d MiB", totalMiB, limit).
			WithHint("undeploy a module, set smaller sizes under maps in module.yaml, or raise modules.maxMapMiB")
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
// because the dimensions of a hostile map overflow integers.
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
