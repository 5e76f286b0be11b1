//go:build linux

package wasm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tetratelabs/wazero"
	"github.com/tetratelabs/wazero/api"
	wasi "github.com/tetratelabs/wazero/imports/wasi_snapshot_preview1"
	"golang.org/x/sys/unix"
)

// The approximate cost of host functions, in guest instructions. Without it, a loop
// around an import could run for hours.
const (
	hostCallFuel = 200
	hostItemFuel = 32 // per byte or vector element
	logLineFuel  = 100_000
)

const (
	// maxLine limits a log line, in bytes. Longer lines are split.
	maxLine = 1000
	// maxOutput limits the rows of one call, in bytes.
	maxOutput = 32 << 20
	// wasiENOSYS is the WASI errno for "function not supported".
	wasiENOSYS = 52
)

// wasiFunctions lists the WASI functions that work; all other functions return ENOSYS. A
// non-zero value is the index of the parameter that determines the amount of work.
var wasiFunctions = map[string]int{
	"args_get": 0, "args_sizes_get": 0, "environ_get": 0, "environ_sizes_get": 0,
	"clock_res_get": 0, "clock_time_get": 0, "sched_yield": 0, "proc_exit": 0,
	"fd_fdstat_get": 0, "fd_prestat_get": 0, "fd_write": 2, "poll_oneoff": 2, "random_get": 1,
}

// linkImports instantiates the modules that a guest may import.
func (p *Program) linkImports(ctx context.Context) error {
	trivet := p.runtime.NewHostModuleBuilder("trivet")
	span := []api.ValueType{api.ValueTypeI32, api.ValueTypeI32}
	export(trivet, "emit", span, nil, func(i *instance, stack []uint64) { i.emit(i.read(stack[0], stack[1])) })
	export(trivet, "now", nil, oneI64, func(_ *instance, stack []uint64) { stack[0] = uint64(p.now()) })
	export(trivet, "log", span, nil, func(i *instance, stack []uint64) {
		i.print(i.read(stack[0], stack[1]))
		i.print([]byte{'\n'})
	})
	export(trivet, "fail", slices.Concat(span, span), nil, func(i *instance, stack []uint64) {
		i.fail(string(i.read(stack[0], stack[1])), string(i.read(stack[2], stack[3])))
	})
	restricted, err := p.restrictWASI(ctx)
	if err != nil {
		return err
	}
	for _, b := range []wazero.HostModuleBuilder{trivet, restricted, p.buildEnv()} {
		if _, err := b.Instantiate(ctx); err != nil {
			return err
		}
	}
	for _, f := range p.compiled.ImportedFunctions() {
		module, name, _ := f.Import()
		if m := p.runtime.Module(module); m == nil || m.ExportedFunctionDefinitions()[name] == nil {
			return fmt.Errorf("unsupported WASM import %s.%s", module, name)
		}
	}
	return nil
}

// restrictWASI returns the runtime's WASI, metered and reduced to wasiFunctions.
func (p *Program) restrictWASI(ctx context.Context) (wazero.HostModuleBuilder, error) {
	full, err := wasi.NewBuilder(p.runtime).Compile(ctx)
	if err != nil {
		return nil, err
	}
	b := p.runtime.NewHostModuleBuilder(wasi.ModuleName)
	for name, f := range full.ExportedFunctions() {
		size, allowed := wasiFunctions[name]
		export(b, name, f.ParamTypes(), f.ResultTypes(), func(i *instance, stack []uint64) {
			if !allowed {
				stack[0] = wasiENOSYS
				return
			}
			if size > 0 {
				i.charge(hostItemFuel * uint64(uint32(stack[size])))
			}
			f.GoFunction().(api.GoModuleFunction).Call(i.ctx, i.module, stack)
		})
	}
	return b, nil
}

// export adds a metered host function to b.
func export(b wazero.HostModuleBuilder, name string, params, results []api.ValueType, f func(*instance, []uint64)) {
	b.NewFunctionBuilder().WithGoModuleFunction(api.GoModuleFunc(func(ctx context.Context, caller api.Module, stack []uint64) {
		i := ctx.Value(instanceKey{}).(*instance)
		if i.module == nil { // the start section runs before the runtime returns the module
			i.bind(caller)
		}
		i.charge(hostCallFuel)
		f(i, stack)
	}), params, results).Export(name)
}

// read returns a view of guest memory, or aborts the call.
func (i *instance) read(offset, size uint64) []byte {
	b, ok := i.module.Memory().Read(uint32(offset), uint32(size))
	if !ok {
		i.abort(errors.New("guest passed a buffer outside its memory"))
	}
	return b
}

func (i *instance) emit(row []byte) {
	switch {
	case i.rowSize == 0:
		i.abort(errors.New("guest emitted a row outside trivet_event and trivet_tick"))
	case len(row) != int(i.rowSize):
		i.abort(fmt.Errorf("guest emitted a row of %d bytes, but the columns describe %d", len(row), i.rowSize))
	case len(i.rows)+len(row) > maxOutput:
		i.abort(fmt.Errorf("guest emitted more than %d MiB of rows in one call", maxOutput>>20))
	}
	i.charge(uint64(len(row) / 8)) // as for memory.copy
	i.rows = append(i.rows, row...)
}

// Write logs the guest's standard output and standard error.
func (i *instance) Write(text []byte) (int, error) {
	i.print(text)
	return len(text), nil
}

func (i *instance) print(text []byte) {
	i.charge(hostItemFuel * uint64(len(text)))
	for _, c := range text {
		if c != '\n' {
			i.line = append(i.line, c)
		}
		if c == '\n' || len(i.line) == maxLine {
			i.flushLine()
			i.charge(logLineFuel)
		}
	}
}

func (i *instance) flushLine() {
	if len(i.line) == 0 {
		return
	}
	line := string(i.line)
	i.report.scan(line)
	i.lastLine = line
	if i.log != nil {
		i.log(line)
	}
	i.line = i.line[:0]
}

// sinceBoot reads the same clock as bpf_ktime_get_ns.
func sinceBoot() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // cannot fail
	return time.Duration(t.Nano())
}
