//go:build linux

package ebpf

import (
	"bufio"
	"cmp"
	"fmt"
	"os"
	"strings"

	"github.com/cilium/ebpf"

	"trivet/internal/module/bpfobject"
)

// resolveAddress returns the value of a parameter, with the address of a kernel symbol in place
// of its name.
func resolveAddress(spec *ebpf.CollectionSpec, param, text string) (string, error) {
	v, _ := bpfobject.FindVariable(spec, param)
	symbol, ok := v.KernelSymbol(text)
	if !ok {
		return text, nil
	}
	problem := func(cause any) error {
		return newError(ReasonSupport, "", fmt.Errorf("parameter %s needs the address of %s: %v", param, symbol, cause))
	}
	f, err := os.Open("/proc/kallsyms")
	if err != nil {
		return "", problem(err)
	}
	defer f.Close()
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		fields := strings.Fields(lines.Text()) // address, type, name and module
		if len(fields) < 3 || fields[2] != symbol {
			continue
		}
		if strings.Trim(fields[0], "0") == "" {
			return "", problem("/proc/kallsyms hides addresses; grant CAP_SYSLOG and set kernel.kptr_restrict to 0 or 1")
		}
		return "0x" + fields[0], nil
	}
	return "", problem(cmp.Or[any](lines.Err(), "/proc/kallsyms does not list it; variables require CONFIG_KALLSYMS_ALL"))
}
