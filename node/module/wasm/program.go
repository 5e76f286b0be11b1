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

// perCall is what a call may cost, in the units of package fuel: some ms. As long as it
// takes, the process cannot collect garbage.
const perCall = 10_000_000

// Options are what a program runs with.
type Options struct {
	// Pages bounds its memory, in 64 KiB.
	Pages int
	// Log takes what the guest says. It may be called by all instances at once.
	Log func(line string)
	// Cache is shared by all programs of a process; nil: none.
	Cache wazero.CompilationCache
}

// Program is a compiled guest, which can be started any number of times. It is safe for
// concurrent use.
type Program struct {
	runtime  wazero.Runtime
	compiled wazero.CompiledModule
	pages    uint32
}

// Compile prepares a program. That takes time and memory by its size: what nobody has
// tried before belongs into a process of its own. The caller closes the result.
func Compile(ctx context.Context, wasm []byte, o Options) (_ *Program, err error) {
	metered, err := fuel.Meter(wasm, perCall)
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
		return nil, errors.New("it does not export its memory")
	}
	return p, p.imports(ctx, o.Log)
}

// Close ends all instances.
func (p *Program) Close() error { return p.runtime.Close(context.Background()) }

// has says whether the program exports a function of that type.
func (p *Program) has(name string, params, results []api.ValueType) bool {
	f, ok := p.compiled.ExportedFunctions()[name]
	return ok && slices.Equal(f.ParamTypes(), params) && slices.Equal(f.ResultTypes(), results)
}

// instance is a guest with its meter.
type instance struct {
	module api.Module
	fuel   api.MutableGlobal
}

func (p *Program) instance(ctx context.Context) (*instance, error) {
	// Without a name there can be many.
	m, err := p.runtime.InstantiateModule(ctx, p.compiled, wazero.NewModuleConfig().WithName("").WithStartFunctions("_initialize"))
	if err != nil {
		return nil, fmt.Errorf("it does not start: %w", err)
	}
	return &instance{m, m.ExportedGlobal(fuel.Global).(api.MutableGlobal)}, nil
}

// errFuel: a call was stopped.
var errFuel = errors.New("it did not come to an end and was stopped")

// call calls a function with parameters and result in stack.
func (i *instance) call(ctx context.Context, f api.Function, stack []uint64) error {
	i.fuel.Set(perCall)
	err := f.CallWithStack(ctx, stack)
	if err == nil {
		return nil
	}
	if int64(i.fuel.Get()) < 0 {
		return errFuel
	}
	// What follows are numbers of functions.
	what, _, _ := strings.Cut(strings.TrimPrefix(err.Error(), "wasm error: "), "\n")
	return fmt.Errorf("it was stopped for what it did: %s", what)
}

// imports provides what the program imports: the functions of this package, and those of
// WASI as far as they do no harm.
func (p *Program) imports(ctx context.Context, log func(string)) error {
	modules := make(map[string]wazero.HostModuleBuilder)
	for _, f := range p.compiled.ImportedFunctions() {
		module, name, _ := f.Import()
		do, ok := host(module, name, log)
		if !ok {
			return fmt.Errorf("it imports %s.%s, which there is not", module, name)
		}
		if modules[module] == nil {
			modules[module] = p.runtime.NewHostModuleBuilder(module)
		}
		modules[module].NewFunctionBuilder().WithGoModuleFunction(do, f.ParamTypes(), f.ResultTypes()).Export(name)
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
	ours = "trivet"
	wasi = "wasi_snapshot_preview1"
)

// wasiAbsent is the standard's number of the error "function not supported".
const wasiAbsent = 52

// maxLine is the longest line of a guest, in bytes.
const maxLine = 1000

// host returns a function that guests may import. Its parameters and results are whatever
// the guest says; with others than it should have, it does nothing.
func host(module, name string, log func(string)) (api.GoModuleFunc, bool) {
	switch {
	case module == wasi && name == "proc_exit":
		return func(context.Context, api.Module, []uint64) { panic("the program has ended itself") }, true
	case module == wasi:
		return func(_ context.Context, _ api.Module, stack []uint64) {
			if len(stack) > 0 {
				stack[0] = wasiAbsent
			}
		}, true
	case module == ours && name == "now":
		return func(_ context.Context, _ api.Module, stack []uint64) {
			if len(stack) > 0 {
				stack[0] = uint64(sinceStart())
			}
		}, true
	case module == ours && name == "log":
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

// sinceStart is the clock that programs in the kernel read.
func sinceStart() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // cannot fail
	return time.Duration(t.Nano())
}
