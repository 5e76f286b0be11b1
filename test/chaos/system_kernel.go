//go:build linux

package chaos

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"

	"trivet/internal/sys/netns"
)

// checkPrograms compares this run's eBPF programs with the deployed modules.
func (r *run) checkPrograms(context.Context) error {
	var want []int
	for _, n := range r.nodesIn(nodeUp, nodePartitioned) {
		version := r.modules.version
		if n.state == nodePartitioned {
			version = n.frozenVersion
		}
		want = append(want, ledgerVersion, version)
	}
	got, err := listLoadedVersions(r.modules.program)
	slices.Sort(got)
	slices.Sort(want)
	if err == nil && !slices.Equal(got, want) {
		err = fmt.Errorf("the kernel has the module versions %v, want %v", got, want)
	}
	return err
}

// listLoadedVersions reads the parameters of the named programs. See ledgerModule.
func listLoadedVersions(program string) (versions []int, err error) {
	pid := binary.NativeEndian.AppendUint32(nil, uint32(os.Getpid()))
	addVersion := func(m *ebpf.Map) error {
		params, err := m.LookupBytes(uint32(0))
		if _, signal, _ := bytes.Cut(params, pid); len(signal) >= 4 {
			versions = append(versions, int(binary.NativeEndian.Uint32(signal))-int(eventSignal))
		}
		return err
	}
	id, err := ebpf.ProgramGetNextID(0)
	for ; err == nil; id, err = ebpf.ProgramGetNextID(id) {
		// A program may be unloaded during the iteration.
		if info, err := readProgram(id); err == nil && info.Name == program {
			if err := visitMap(info, ".rodata", addVersion); err != nil {
				return nil, err
			}
		}
	}
	if !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	return versions, nil
}

// visitMap calls visit with the named map of a program.
func visitMap(program *ebpf.ProgramInfo, name string, visit func(*ebpf.Map) error) error {
	ids, _ := program.MapIDs()
	for _, id := range ids {
		m, err := ebpf.NewMapFromID(id)
		if err != nil {
			return err
		}
		if info, err := m.Info(); err == nil && info.Name == name {
			return errors.Join(visit(m), m.Close())
		}
		m.Close()
	}
	return fmt.Errorf("program %s has no map %s", program.Name, name)
}

func readProgram(id ebpf.ProgramID) (*ebpf.ProgramInfo, error) {
	p, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return nil, err
	}
	defer p.Close()
	return p.Info()
}

// checkSteering compares the ports that the kernel steals with the reachable intercepts.
func (r *run) checkSteering(context.Context) error {
	for _, n := range r.nodes {
		got, err := readStolenPorts(n.web.NS)
		if err != nil {
			return err
		}
		want := map[int]bool{}
		for _, u := range r.users {
			switch {
			case u.port == 0 || n.state == nodeDead:
			case n.state == nodeUp && !u.asleep:
				want[u.port] = true
			case u.port == filterPort:
				delete(got, u.port) // the node may keep the port and skip the filter
			}
		}
		if !maps.Equal(got, want) {
			return fmt.Errorf("the kernel steals the ports %v of %s, want %v",
				slices.Sorted(maps.Keys(got)), n.web.Name, slices.Sorted(maps.Keys(want)))
		}
	}
	return nil
}

// readStolenPorts inspects the sk_lookup program that is attached to ns, if any.
func readStolenPorts(ns *netns.Handle) (map[int]bool, error) {
	var attached *link.QueryResult
	err := ns.WithFD(func(fd int) (err error) {
		attached, err = link.QueryPrograms(link.QueryOptions{Target: fd, Attach: ebpf.AttachSkLookup})
		return err
	})
	if err != nil || len(attached.Programs) == 0 {
		return nil, err
	}
	if len(attached.Programs) > 1 {
		return nil, fmt.Errorf("%d sk_lookup programs are attached to one pod", len(attached.Programs))
	}
	info, err := readProgram(attached.Programs[0].ID)
	if err != nil {
		return nil, err
	}
	ports := map[int]bool{}
	return ports, visitMap(info, "trivet_ports", func(m *ebpf.Map) error { return addArmedPorts(m, ports) })
}

// addArmedPorts reads the map trivet_ports of steal.bpf.c.
func addArmedPorts(m *ebpf.Map, ports map[int]bool) error {
	const bypassSlot = math.MaxUint32
	var key struct {
		Addr             [16]byte
		Port             uint16
		Family, Protocol uint8
	}
	var state struct{ Slot, Passed uint32 }
	entries := m.Iterate()
	for entries.Next(&key, &state) {
		if state.Slot != bypassSlot {
			ports[int(key.Port)] = true
		}
	}
	return entries.Err()
}
