package wasm

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/tetratelabs/wazero"
	"github.com/tetratelabs/wazero/api"
	"golang.org/x/sys/unix"

	"trivet/node/module/wasm/fuel"
)

// fuelPerCall limits a call to a few milliseconds. The Go garbage collector cannot
// run during a call.
const fuelPerCall = 10_000_000

// Options configures [Compile].
type Options struct {
	// Pages limits guest memory, in 64 KiB pages.
	Pages int
	// Log receives the guest's log lines. Instances may call it concurrently.
	Log func(line string)
	// Cache optionally shares compiled code between programs.
	Cache wazero.CompilationCache
}

// A Program is a compiled guest that can be instantiated repeatedly. It is safe for
// concurrent use.
type Program struct {
	runtime  wazero.Runtime
	compiled wazero.CompiledModule
	pages    uint32
}

// Compile meters and compiles a guest. A malicious program can make this very
// expensive, so untrusted input should be compiled in a resource-limited process.
// The caller must close the Program.
func Compile(ctx context.Context, wasm []byte, o Options) (_ *Program, err error) {
	metered, err := fuel.Meter(wasm, fuelPerCall)
	if err != nil {
		return nil, err
	}
	config := wazero.NewRuntimeConfig().WithMemoryLimitPages(uint32(o.Pages))
	if o.Cache != nil {
		config = config.WithCompilationCache(o.Cache)
	}
	p := &Program{runtime: wazero.NewRuntimeWithConfig(ctx, config), pages: uint32(o.Pages)}
	defer func() {
		if err != nil {
			err = errors.Join(err, p.Close())
		}
	}()
	if p.compiled, err = p.runtime.CompileModule(ctx, metered); err != nil {
		return nil, err
	}
	if _, ok := p.compiled.ExportedMemories()["memory"]; !ok {
		return nil, errors.New("guest does not export its memory")
	}
	return p, p.linkImports(ctx, o.Log)
}

// Close releases the program and all its instances.
func (p *Program) Close() error { return p.runtime.Close(context.Background()) }

// exports reports whether the program exports a function with the given name and
// signature.
func (p *Program) exports(name string, params, results []api.ValueType) bool {
	f, ok := p.compiled.ExportedFunctions()[name]
	return ok && slices.Equal(f.ParamTypes(), params) && slices.Equal(f.ResultTypes(), results)
}

// An instance is an instantiated module and its fuel counter.
type instance struct {
	module api.Module
	fuel   api.MutableGlobal
}

func (p *Program) instantiate(ctx context.Context) (*instance, error) {
	// Only anonymous modules can be instantiated more than once.
	m, err := p.runtime.InstantiateModule(ctx, p.compiled, wazero.NewModuleConfig().WithName("").WithStartFunctions("_initialize"))
	if err != nil {
		return nil, fmt.Errorf("instantiate guest: %w", err)
	}
	return &instance{m, m.ExportedGlobal(fuel.Global).(api.MutableGlobal)}, nil
}

var errOutOfFuel = errors.New("guest was stopped because it exceeded the instruction limit")

// call refills the fuel and calls f. stack holds the parameters and receives the
// results.
func (i *instance) call(ctx context.Context, f api.Function, stack []uint64) error {
	i.fuel.Set(fuelPerCall)
	err := f.CallWithStack(ctx, stack)
	if err == nil {
		return nil
	}
	if int64(i.fuel.Get()) < 0 {
		return errOutOfFuel
	}
	// Drop the stack trace, which contains only function indexes.
	trap, _, _ := strings.Cut(strings.TrimPrefix(err.Error(), "wasm error: "), "\n")
	return fmt.Errorf("guest was stopped by a trap: %s", trap)
}

// linkImports instantiates host modules for the functions that the program imports.
func (p *Program) linkImports(ctx context.Context, log func(string)) error {
	modules := make(map[string]wazero.HostModuleBuilder)
	for _, f := range p.compiled.ImportedFunctions() {
		module, name, _ := f.Import()
		fn, ok := hostFunction(module, name, log)
		if !ok {
			return fmt.Errorf("unsupported WASM import %s.%s", module, name)
		}
		if modules[module] == nil {
			modules[module] = p.runtime.NewHostModuleBuilder(module)
		}
		modules[module].NewFunctionBuilder().WithGoModuleFunction(fn, f.ParamTypes(), f.ResultTypes()).Export(name)
	}
	for _, name := range slices.Sorted(maps.Keys(modules)) {
		if _, err := modules[name].Instantiate(ctx); err != nil {
			return err
		}
	}
	return nil
}

// Modules that a guest may import from.
const (
	trivetModule = "trivet"
	wasiModule   = "wasi_snapshot_preview1"
)

// wasiENOSYS is the WASI errno for "function not supported".
const wasiENOSYS = 52

// maxLine limits a guest log line, in bytes.
const maxLine = 1000

// hostFunction returns the implementation of an import. The guest declares the
// signature, so each implementation must tolerate a stack of any size.
func hostFunction(module, name string, log func(string)) (api.GoModuleFunc, bool) {
	switch {
	case module == wasiModule && name == "proc_exit":
		return func(context.Context, api.Module, []uint64) { panic("guest called proc_exit") }, true
	case module == wasiModule:
		return func(_ context.Context, _ api.Module, stack []uint64) {
			if len(stack) > 0 {
				stack[0] = wasiENOSYS
			}
		}, true
	case module == trivetModule && name == "now":
		return func(_ context.Context, _ api.Module, stack []uint64) {
			if len(stack) > 0 {
				stack[0] = uint64(sinceBoot())
			}
		}, true
	case module == trivetModule && name == "log":
		return func(_ context.Context, m api.Module, stack []uint64) {
			if len(stack) < 2 || log == nil {
				return
			}
			if line, ok := m.Memory().Read(uint32(stack[0]), min(uint32(stack[1]), maxLine)); ok {
				log(string(line))
			}
		}, true
	}
	return nil, false
}

// sinceBoot reads the same clock as bpf_ktime_get_ns.
func sinceBoot() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // cannot fail
	return time.Duration(t.Nano())
}
