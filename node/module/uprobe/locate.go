//go:build linux

package uprobe

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"

	"trivet/node/observe/symbols"
)

const (
	// maxFunctionSize limits the code that is decoded.
	maxFunctionSize = 1 << 20
	// maxFileSites limits the probes of one file. Kernels before 6.6 remove about ten a
	// second, and a lease holds back a writer for only 45 seconds.
	maxFileSites = 64
)

var (
	errMissing = errors.New("not in the symbol tables")
	errUnsafe  = errors.New("a uretprobe would crash the program")
	errRisky   = errors.New("a uretprobe needs a privileged module, because it would crash the program " +
		"if an exception or a switch of coroutines passed through the function")
)

// irregularFunctions have no return address or save it for later use.
var irregularFunctions = []string{"_start", "setjmp", "_setjmp", "sigsetjmp", "__sigsetjmp", "getcontext", "swapcontext"}

// plainFunctions may have their return address replaced by any module, because nothing unwinds
// or switches the stack while they run. For OpenSSL that holds unless a callback does so.
var plainFunctions = []string{
	"malloc", "calloc", "realloc", "reallocarray", "free", "posix_memalign", "aligned_alloc", "memalign", "valloc", "pvalloc",
	"mmap", "mremap", "munmap", "SSL_new", "SSL_read", "SSL_read_ex", "SSL_write", "SSL_write_ex",
}

// sites are the places in a file at which a program runs.
type sites struct {
	offsets []uint64
	// hijack makes the kernel replace the return address there, and run the program when
	// the function returns.
	hijack bool
}

// A debugOpener passes the content of a possible debug file to use, if there is such a file.
type debugOpener func(path string, use func(r io.ReaderAt, size int64))

// locate returns the sites of each probe in a file, or the reason why it has none. debug
// may be nil.
func locate(r io.ReaderAt, debug debugOpener, probes []*Probe) (map[*Probe]sites, map[*Probe]error) {
	b, functions, err := findFunctions(r, debug, probes)
	found, results := make(map[*Probe]sites), make(map[*Probe]error)
	total := 0
	for _, p := range probes {
		results[p] = err
		address, isAddress := symbols.ParseAddress(p.Binary, p.Symbol)
		switch {
		case err != nil:
		case isAddress:
			found[p], results[p] = locateAddress(r, b, p, address)
		default:
			found[p], results[p] = locateProbe(r, b, p, functions[p.Symbol])
		}
		if len(found[p].offsets) > maxSites {
			found[p], results[p] = sites{}, fmt.Errorf("%s needs more than %d probes", p.Symbol, maxSites)
		}
		total += len(found[p].offsets)
		if results[p] == nil && total > maxFileSites {
			results[p] = fmt.Errorf("the file needs more than %d probes", maxFileSites)
		}
	}
	return found, results
}

// findFunctions opens a file and returns, by name, the functions that the probes name. debug may be nil.
func findFunctions(r io.ReaderAt, debug debugOpener, probes []*Probe) (*symbols.Binary, map[string][]symbols.Function, error) {
	var names []string
	for _, p := range probes {
		if _, isAddress := symbols.ParseAddress(p.Binary, p.Symbol); !isAddress && !slices.Contains(names, p.Symbol) {
			names = append(names, p.Symbol)
		}
	}
	b, err := symbols.OpenBinary(r)
	if err != nil {
		return nil, nil, err
	}
	functions, err := b.Find(names...)
	if err != nil || len(functions) >= len(names) || debug == nil {
		return b, functions, err
	}
	// A stripped file may have the missing symbols in a separate debug file.
	for _, path := range b.DebugPaths() {
		used := false
		debug(path, func(r io.ReaderAt, size int64) {
			used = b.UseDebugFile(r, size)
			if used {
				functions, err = b.Find(names...)
			}
		})
		if used {
			break
		}
	}
	return b, functions, err
}

// locateAddress accepts only the start of a function, because a probe inside an instruction
// would change the program.
func locateAddress(r io.ReaderAt, b *symbols.Binary, p *Probe, address uint64) (sites, error) {
	switch fn, ok := b.FindAt(address); {
	case matchesRunning(p.Binary):
		return sites{}, fmt.Errorf("%s is an address in one file, so the binary cannot be %s", p.Symbol, Running)
	case !ok:
		return sites{}, fmt.Errorf("the file's unwind table has no function at %s", p.Symbol)
	case fn.Offset != address:
		return sites{}, fmt.Errorf("%s is inside the function that starts at %#x", p.Symbol, fn.Offset)
	default:
		return locateProbe(r, b, p, []symbols.Function{fn})
	}
}

// locateProbe returns the sites of p in functions, which are those that its symbol refers to.
func locateProbe(r io.ReaderAt, b *symbols.Binary, p *Probe, functions []symbols.Function) (sites, error) {
	if len(functions) == 0 {
		return sites{}, fmt.Errorf("function %s is %w", p.Symbol, errMissing)
	}
	if p.Return && (p.Offset != 0 || slices.Contains(irregularFunctions, p.Symbol) || symbols.IsFragment(p.Symbol)) {
		return sites{}, fmt.Errorf("%w: %s+%d is not the start of an ordinary function", errUnsafe, p.Symbol, p.Offset)
	}
	return decodeSites(r, b, p, functions)
}

// decodeSites reads the code of functions to find the sites of p. If their RET instructions cannot be
// probed, a return probe falls back to replacing the return address.
func decodeSites(r io.ReaderAt, b *symbols.Binary, p *Probe, functions []symbols.Function) (found sites, err error) {
	decode := decoders[b.Machine]
	if decode == nil {
		return found, fmt.Errorf("cannot decode the instructions of %v", b.Machine)
	}
	var starts []uint64
	var noReturns error // why the RET instructions of some function cannot be probed
	decoded := 0
	for _, fn := range functions {
		code, err := readCode(r, p, fn)
		if err != nil {
			return sites{}, err
		}
		decoded += len(code)
		if decoded > 2*maxFunctionSize {
			return sites{}, fmt.Errorf("the functions named %s are too large", p.Symbol)
		}
		offsets := []int{int(p.Offset)}
		switch {
		case p.Return:
			offsets, err = locateReturns(b, fn, code, decode)
			noReturns = cmp.Or(noReturns, err)
		case b.HasGo && p.Offset == 0:
			offsets[0] = skipStackCheck(code, decode)
		case isInsideInstruction(code, offsets[0], decode):
			return sites{}, fmt.Errorf("%s+%d is inside an instruction", p.Symbol, p.Offset)
		}
		for _, offset := range offsets {
			found.offsets = append(found.offsets, fn.Offset+uint64(offset))
		}
		starts = append(starts, fn.Offset)
	}
	if p.Return && len(found.offsets) > maxSites {
		noReturns = errTooManyReturns
	}
	if noReturns == nil {
		return found, nil
	}
	if err := checkHijack(b, p); err != nil {
		return sites{}, fmt.Errorf("%w, and the RET instructions of %s cannot be probed instead: %w", err, p.Symbol, noReturns)
	}
	return sites{offsets: starts, hijack: true}, nil
}

// readCode returns up to maxFunctionSize bytes of a function that p can be attached to.
func readCode(r io.ReaderAt, p *Probe, fn symbols.Function) ([]byte, error) {
	if fn.Indirect {
		return nil, fmt.Errorf("%s is an indirect function, whose implementation is chosen at run time", p.Symbol)
	}
	if p.Offset >= max(fn.Size, 1) { // a symbol of unknown size can be probed only at its start
		return nil, fmt.Errorf("%s+%d is outside the function's code", p.Symbol, p.Offset)
	}
	code := make([]byte, min(fn.Size, maxFunctionSize))
	if _, err := r.ReadAt(code, int64(fn.Offset)); err != nil {
		return nil, fmt.Errorf("read the code of %s: %w", p.Symbol, err)
	}
	return code, nil
}

// locateReturns returns the offsets of all instructions at which a function returns. Probes
// there leave the stack as it is.
func locateReturns(b *symbols.Binary, fn symbols.Function, code []byte, decode decoder) ([]int, error) {
	switch {
	case fn.Size > maxFunctionSize:
		return nil, errors.New("it is too large")
	case b.HasGo:
		return findReturns(code, decode)
	}
	return findNativeReturns(code, decode)
}

// checkHijack returns an error unless the kernel may replace the return address of p's function.
// No property of a file makes that safe: an exception also passes through C code that calls back.
func checkHijack(b *symbols.Binary, p *Probe) error {
	if b.HasGo {
		return fmt.Errorf("%w: the Go runtime inspects and moves its stacks", errUnsafe)
	}
	if err := checkReturnProbes(); err != nil {
		return fmt.Errorf("%w: %w", errUnsafe, err)
	}
	if !p.Privileged && !slices.Contains(plainFunctions, p.Symbol) {
		return errRisky
	}
	return nil
}
