//go:build linux

package ebpf

import (
	"fmt"
	"slices"
	"strings"

	"trivet/internal/module/modbundle"
	"trivet/internal/module/tracefs"
)

// prepareTracepoint mounts tracefs and verifies the fields that the program reads at
// fixed offsets.
func prepareTracepoint(decl modbundle.Program) error {
	if decl.Fields == "" {
		return tracefs.Mount()
	}
	fields, err := tracefs.ReadFields(decl.Target)
	if err != nil {
		return err
	}
	for want := range strings.FieldsSeq(decl.Fields) {
		if !slices.ContainsFunc(fields, func(f tracefs.Field) bool { return f.Position() == want }) {
			return fmt.Errorf("tracepoint %s has no field %s (name:offset:size); build the module on this kernel version",
				decl.Target, want)
		}
	}
	return nil
}
