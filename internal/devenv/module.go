package devenv

import (
	"errors"
	"os"

	"trivet/modules"
	"trivet/node/module/ebpf"
)

// SampleModule is a built-in module that produces rows on any machine.
const SampleModule = "exec-snoop"

// probeModules returns an error if SampleModule cannot be loaded into the kernel.
func probeModules() error {
	if os.Getuid() != 0 {
		return errors.New("loading eBPF programs requires root")
	}
	b, err := modules.Bundle(SampleModule)
	if err != nil {
		return err
	}
	p, err := ebpf.NewLoader().Load(b)
	if err != nil {
		return err
	}
	return p.Close()
}
