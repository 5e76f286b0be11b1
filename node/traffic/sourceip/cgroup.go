//go:build linux

package sourceip

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"

	"trivet/internal/sys/cgroup"
)

// cgroupLinks are the program links on one cgroup.
type cgroupLinks []link.Link

// attachCgroup attaches the programs to a cgroup, alongside any existing programs.
func (k *objects) attachCgroup(id uint64) (h cgroupLinks, err error) {
	dir, err := cgroup.Open(id)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	for attach, program := range map[ebpf.AttachType]*ebpf.Program{
		ebpf.AttachCgroupInet4GetPeername: k.Peer4, ebpf.AttachCgroupInet6GetPeername: k.Peer6,
	} {
		l, err := link.AttachRawLink(link.RawLinkOptions{Target: int(dir.Fd()), Program: program, Attach: attach})
		if errors.Is(err, unix.EPERM) {
			// The program has loaded, so no capability is missing.
			return nil, errors.Join(errors.New("another program is attached exclusively to the application's cgroup"), h.close())
		}
		if err != nil {
			return nil, errors.Join(fmt.Errorf("attach to cgroup %d: %w", id, err), h.close())
		}
		h = append(h, l)
	}
	return h, nil
}

func (h cgroupLinks) close() error {
	var errs []error
	for _, l := range h {
		errs = append(errs, l.Close())
	}
	return errors.Join(errs...)
}
