package sourceip

import (
	"errors"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"

	"trivet/internal/cgroup"
)

// hooks are the programs on one cgroup.
type hooks []link.Link

// hook attaches the programs beside those that others have there.
func (k *kernel) hook(id uint64) (h hooks, err error) {
	dir, err := cgroup.Open(id)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	for attach, program := range map[ebpf.AttachType]*ebpf.Program{
		ebpf.AttachCgroupInet4GetPeername: k.Peer4, ebpf.AttachCgroupInet6GetPeername: k.Peer6,
	} {
		l, err := link.AttachRawLink(link.RawLinkOptions{Target: int(dir.Fd()), Program: program, Attach: attach})
		if err != nil {
			return nil, errors.Join(fmt.Errorf("attach to cgroup %d: %w", id, err), h.close())
		}
		h = append(h, l)
	}
	return h, nil
}

func (h hooks) close() error {
	var problems []error
	for _, l := range h {
		problems = append(problems, l.Close())
	}
	return errors.Join(problems...)
}
