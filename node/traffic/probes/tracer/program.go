//go:build linux

package tracer

import (
	"bytes"
	_ "embed"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/cilium/ebpf/rlimit"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/cgroup"
)

// maxPods is above the number of pods that a kubelet runs, even though a pod may have two Tracers for a moment.
const maxPods, maxPorts = 1024, 256

// object is bpf/tracer.bpf.c, compiled by bpf/build.sh.
//
//go:embed tracer.bpf.o
var object []byte

// portKey is struct port_key of the BPF program.
type portKey struct{ Slot, Port uint16 }

// podState is struct pod of the BPF program.
type podState struct {
	Kubelet             [16]byte
	NetNS               uint64
	OpenExecs, LastExec int64
}

// A program is the attached BPF program.
type program struct {
	objects
	// probesSpec describes the elements of Probes.
	probesSpec *ebpf.MapSpec
	link       link.Link
}

type objects struct {
	Program *ebpf.Program `ebpf:"trivet_tracer"`
	Slots   *ebpf.Map     `ebpf:"trivet_slots"`
	Pods    *ebpf.Map     `ebpf:"trivet_pods"`
	Probed  *ebpf.Map     `ebpf:"trivet_probed"`
	Probes  *ebpf.Map     `ebpf:"trivet_probes"`
	Exempts *ebpf.Map     `ebpf:"trivet_exempts"`
	Seqs    *ebpf.Map     `ebpf:"trivet_seqs"`
}

// shared is the program of this process, which is attached while any slot is in use.
var shared struct {
	sync.Mutex
	program *program
	used    []bool // by slot; the last is true
}

// acquireSlot returns an empty slot, which the caller must empty again and release.
func acquireSlot() (_ *program, slot uint32, err error) {
	shared.Lock()
	defer shared.Unlock()
	if shared.program == nil {
		shared.program, err = attachProgram()
		if err != nil {
			return nil, 0, err
		}
	}
	free := slices.Index(shared.used, false)
	switch {
	case free >= 0:
		shared.used[free] = true
	case len(shared.used) == maxPods:
		return nil, 0, fmt.Errorf("the node already recognizes the probes of %d pods", maxPods)
	default:
		free, shared.used = len(shared.used), append(shared.used, true)
	}
	if err := publishSlotsLocked(); err != nil {
		shared.used[free] = false
		return nil, 0, errors.Join(err, publishSlotsLocked())
	}
	return shared.program, uint32(free), nil
}

func releaseSlot(slot uint32) error {
	shared.Lock()
	defer shared.Unlock()
	shared.used[slot] = false
	return publishSlotsLocked()
}

// publishSlotsLocked tells the program how many slots to visit, or closes it if there are none.
func publishSlotsLocked() error {
	for len(shared.used) > 0 && !shared.used[len(shared.used)-1] {
		shared.used = shared.used[:len(shared.used)-1]
	}
	p := shared.program
	if len(shared.used) > 0 {
		return p.Slots.Put(uint32(0), uint32(len(shared.used)))
	}
	shared.program = nil
	return errors.Join(p.link.Close(), p.close())
}

func attachProgram() (*program, error) {
	root, err := cgroup.Open(cgroup.RootID)
	if err != nil {
		return nil, err
	}
	defer root.Close()
	p, err := loadProgram()
	if err != nil {
		return nil, fmt.Errorf("load probe tracer: %w", err)
	}
	p.link, err = link.AttachRawLink(link.RawLinkOptions{Target: int(root.Fd()), Program: p.Program, Attach: ebpf.AttachCGroupSockOps})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("attach probe tracer: %w", err), p.close())
	}
	return p, nil
}

func loadProgram() (*program, error) {
	spec, err := ebpf.LoadCollectionSpecFromReader(bytes.NewReader(object))
	if err != nil {
		return nil, err
	}
	var pidNS unix.Stat_t
	if err := unix.Stat("/proc/self/ns/pid", &pidNS); err != nil {
		return nil, fmt.Errorf("identify PID namespace: %w", err)
	}
	if err := errors.Join(rlimit.RemoveMemlock(), spec.Variables["node_pid_ns"].Set(uint32(pidNS.Ino))); err != nil {
		return nil, err
	}
	p := &program{probesSpec: spec.Maps["trivet_probes"].InnerMap}
	return p, spec.LoadAndAssign(&p.objects, nil)
}

func (p *objects) close() error {
	return errors.Join(p.Program.Close(), p.Slots.Close(), p.Pods.Close(), p.Probed.Close(),
		p.Probes.Close(), p.Exempts.Close(), p.Seqs.Close())
}
