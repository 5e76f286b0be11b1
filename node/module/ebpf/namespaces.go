//go:build linux

package ebpf

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"

	"trivet/internal/module/modbundle"
	"trivet/internal/sys/netns"
)

const (
	// maxNamespaces bounds the descriptors of a program, because pods can create namespaces.
	maxNamespaces = 2048
	// namespaceInterval is the time between searches for network namespaces. The kernel
	// does not announce them.
	namespaceInterval = time.Second
)

var errTooManyNamespaces = fmt.Errorf("there are more than %d", maxNamespaces)

// OpenIterators takes ownership of the descriptor of an iterator's link and starts the
// iterator in each network namespace. With an error, the files cover only some. The
// caller must close them.
func OpenIterators(fd int) (files []*os.File, err error) {
	l, err := link.NewFromFD(fd)
	if err != nil {
		return nil, err
	}
	defer l.Close()
	iterator, ok := l.(*link.Iter)
	if !ok {
		return nil, errors.New("the link is no iterator")
	}
	var first error
	err = netns.Each(func(ns *netns.Handle) error {
		if len(files) == maxNamespaces {
			first = errTooManyNamespaces
			return nil
		}
		// An iterator belongs to the namespace of the thread that opens it.
		first = cmp.Or(first, ns.Do(func() error {
			f, err := iterator.Open()
			if err == nil {
				files = append(files, f.(*os.File))
			}
			return err
		}))
		return nil
	})
	return files, cmp.Or(first, err)
}

// iterateNamespaces passes the output of an iterator in each network namespace to read.
func (p *Probe) iterateNamespaces(decl modbundle.Program, read func(io.Reader) error) error {
	p.mu.Lock()
	iterator := p.iterators[decl.Name]
	if iterator == nil {
		p.mu.Unlock()
		return nil
	}
	err := p.host.StartIterators(decl, iterator.FD())
	p.mu.Unlock()
	for err == nil {
		var f *os.File
		if f, err = p.host.NextIterator(); f == nil {
			break
		}
		err = errors.Join(read(f), f.Close())
	}
	return err
}

// reportScope warns if a program covers less than the node because trivet runs in a
// container.
func (p *Probe) reportScope(decl modbundle.Program) {
	switch {
	case decl.IteratesNamespaces() && p.host == nil:
		p.warnf("program %s sees only the network namespace of this process", decl.Name)
	case decl.Attach == modbundle.Cgroup:
		root, _ := cgroupRoot() // attaching has succeeded
		// Every cgroup but the true root has this file.
		if _, err := os.Stat(filepath.Join(root, "cgroup.type")); err == nil {
			p.warnf("program %s sees only the processes in the cgroup namespace of trivet", decl.Name)
		}
	}
}

// followNamespaces keeps a socket program in every network namespace until Close.
func (l *NetworkLink) followNamespaces() (err error) {
	l.callee, err = ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.ProgramArray, KeySize: 4, ValueSize: 4, MaxEntries: 1})
	if err != nil {
		return err
	}
	if err := l.callee.Put(uint32(0), l.prog); err != nil {
		return err
	}
	// One namespace that fails is a warning, but all of them are an error.
	l.err = l.updateNamespaces()
	if len(l.links) == 0 {
		return l.err
	}
	l.watcher.Go(func() {
		for ticks := time.Tick(namespaceInterval); ; {
			select {
			case <-l.closed:
				return
			case <-ticks:
			}
			err := l.updateNamespaces()
			l.mu.Lock()
			l.err = err
			l.mu.Unlock()
		}
	})
	return nil
}

// updateNamespaces makes the links match the namespaces that are in use. A socket keeps its
// namespace alive, so no other can take its inode number.
func (l *NetworkLink) updateNamespaces() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var first error
	used := make(map[int]bool)
	err := netns.Each(func(ns *netns.Handle) error {
		inode := int(ns.ID().Ino)
		used[inode] = true
		switch {
		case l.links[inode] != nil:
		case len(l.links) >= maxNamespaces:
			first = fmt.Errorf("network namespaces: %w", errTooManyNamespaces)
		default:
			first = cmp.Or(first, ns.Do(func() error { return l.attachNamespace(inode) }))
		}
		return nil
	})
	if err != nil {
		return err // the list is incomplete
	}
	var unused []io.Closer
	for inode, socket := range l.links {
		if !used[inode] {
			unused = append(unused, socket)
			delete(l.links, inode)
		}
	}
	return cmp.Or(first, closeAll(unused))
}

// attachNamespace attaches the program in the namespace of the calling thread. A socket
// filter cannot find out its namespace, so it is called with the inode number in skb->cb[0],
// as in Inspektor Gadget.
func (l *NetworkLink) attachNamespace(inode int) error {
	const cbOffset = 48 // in struct __sk_buff
	caller, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SocketFilter, License: "GPL", Instructions: asm.Instructions{
		asm.Mov.Imm32(asm.R2, int32(inode)),
		asm.StoreMem(asm.R1, cbOffset, asm.R2, asm.Word),
		asm.LoadMapPtr(asm.R2, l.callee.FD()),
		asm.Mov.Imm(asm.R3, 0),
		asm.FnTailCall.Call(),
		asm.Mov.Imm(asm.R0, 0),
		asm.Return(),
	}})
	if err != nil {
		return err
	}
	defer caller.Close() // the socket holds its own reference
	socket, err := attachSocket(caller, 0)
	if err == nil {
		l.links[inode] = socket
	}
	return err
}
