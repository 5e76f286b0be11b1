//go:build linux

package sklookup

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/sys/netns"
	"trivet/internal/sys/sockutil"
	"trivet/node/traffic/steal"
)

// listenInPod opens a dual-stack listener on a free port in ns, or an IPv4 listener if
// the kernel has no IPv6.
func listenInPod(ns *netns.Handle) (*net.TCPListener, error) {
	ln, err := netns.Listen(context.Background(), ns, "tcp", ":0")
	if errors.Is(err, unix.EAFNOSUPPORT) {
		ln, err = netns.Listen(context.Background(), ns, "tcp4", ":0")
	}
	return sockutil.Guard(ln, wrapUnsupported("entering network namespaces", err))
}

// rejectHost returns steal.ErrHostNetwork if ns is the namespace of this process or
// of the host's init. The second check is skipped if init is not visible (hidepid,
// no CAP_SYS_PTRACE, or a PID namespace); a node deployed as documented runs on the
// host network anyway.
func rejectHost(ns *netns.Handle) error {
	self, err := netns.Current()
	if err != nil {
		return fmt.Errorf("compare %v with the host namespace: %w", ns, err)
	}
	defer self.Close()
	initNS, err := netns.Open("/proc/1/ns/net")
	switch {
	case err == nil && !inInitialPIDNamespace():
		initNS.Close()
		initNS = self
	case err == nil:
		defer initNS.Close()
	case errors.Is(err, os.ErrPermission), errors.Is(err, os.ErrNotExist):
		initNS = self
	default:
		return fmt.Errorf("compare %v with the host namespace: %w", ns, err)
	}
	if ns.ID() != self.ID() && ns.ID() != initNS.ID() {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "attach to %v: %w", ns, steal.ErrHostNetwork).
		WithHint("set hostNetwork: true in the workload source to intercept host ports")
}

// initialPIDNamespace is PROC_PID_INIT_INO from include/linux/proc_ns.h.
const initialPIDNamespace = "pid:[4026531836]"

// inInitialPIDNamespace reports whether PID 1 is the host's init. It assumes so if
// /proc is unreadable.
func inInitialPIDNamespace() bool {
	ns, err := os.Readlink("/proc/self/ns/pid")
	return err != nil || ns == initialPIDNamespace
}

// newScratchNamespace returns an empty network namespace for probing.
func newScratchNamespace() (*netns.Handle, error) {
	ns, err := netns.New()
	if errors.Is(err, unix.EINVAL) {
		return nil, &steal.UnsupportedError{Feature: "network namespaces", Err: err}
	}
	return ns, wrapUnsupported("network namespaces", err)
}

// wrapUnsupported returns a *steal.UnsupportedError if err indicates a missing
// feature or privilege. Other errors, such as a verifier rejection, are returned
// unchanged.
func wrapUnsupported(feature string, err error) error {
	var typed *steal.UnsupportedError
	if err == nil || errors.As(err, &typed) {
		return err
	}
	for _, missing := range []error{ebpf.ErrNotSupported, unix.EPERM, unix.ENOSYS, unix.EOPNOTSUPP} {
		if errors.Is(err, missing) {
			return &steal.UnsupportedError{Feature: feature, Err: err}
		}
	}
	return err
}
