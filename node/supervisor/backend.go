//go:build linux

package supervisor

import (
	"errors"

	"github.com/cilium/ebpf/features"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/node/traffic/steal"
	"trivet/node/traffic/steal/sklookup"
)

// StealAuto selects sk_lookup if the node may use it, and otherwise the proxy backend.
const StealAuto = "auto"

// minKernel is Linux 5.10, encoded like the kernel's LINUX_VERSION_CODE.
const minKernel = 5<<16 | 10<<8

// Backend describes the steal backend that a node uses.
type Backend struct {
	// Name is one of the steal.Name constants.
	Name string `json:"name"`
	// Reason explains why it is not sk_lookup.
	Reason string `json:"reason,omitempty"`
}

// chooseBackend returns the steal backend for mode, which is a backend's name or StealAuto.
func chooseBackend(mode string) (Backend, error) {
	if mode == steal.NameProxy {
		return Backend{Name: mode, Reason: "configured to use " + mode}, nil
	}
	// If the version cannot be read, the probe decides.
	if version, err := features.LinuxVersionCode(); err == nil {
		if err := checkKernel(version); err != nil {
			return Backend{}, err
		}
	}
	err := sklookup.Probe()
	switch {
	case err == nil:
		return Backend{Name: steal.NameSkLookup}, nil
	case !errors.Is(err, errors.ErrUnsupported):
		return Backend{}, err
	case mode == StealAuto:
		return Backend{Name: steal.NameProxy, Reason: err.Error()}, nil
	}
	return Backend{}, errs.Errorf(codes.FailedPrecondition, "steal backend %s: %w", mode, err).
		WithHint("run as root, or set steal: proxy and give the ports listen and app addresses")
}

// checkKernel returns an error if version is below minKernel.
func checkKernel(version uint32) error {
	if version >= minKernel {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "the node needs Linux 5.10 or later, but this machine runs %d.%d",
		version>>16, version>>8&0xff).
		WithHint("upgrade the kernel, or set steal: proxy and give the ports listen and app addresses")
}
