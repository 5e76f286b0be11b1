package devenv

import (
	"errors"
	"os"

	"trivet/modules"
	"trivet/node/module/ebpf"
)

// SampleModule is one that shows something on every machine.
const SampleModule = "exec-snoop"

// tryModule says why the kernel does not take it, if that is so.
func tryModule() error {
	if os.Getuid() != 0 {
		return errors.New("only root can load programs into the kernel")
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
