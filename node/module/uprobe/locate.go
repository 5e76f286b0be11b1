package uprobe

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"golang.org/x/time/rate"

	"trivet/node/module/symbols"
)

const (
	// The files of a Set share readRate bytes per second, so that a stream of huge files
	// takes only a part of a core. A library needs some kilobytes, and a large Go program 10 MB.
	readRate, readBurst = 128 << 20, 1 << 30
	// minRead is the cost of a system call, in bytes.
	minRead = 4 << 10
	// maxFileReads limits the bytes read from one file.
	maxFileReads = 1 << 30
	// maxFunctionSize limits the code that is decoded.
	maxFunctionSize = 1 << 20
	// maxFileSites limits the probes of one file. Kernels before 6.6 remove about ten a
	// second, and a lease holds back a writer for only 45 seconds.
	maxFileSites = 64
)

var (
	errMissing = errors.New("not in the symbol tables")
	errUnsafe  = errors.New("a uretprobe would crash the program")
)

// irregularFunctions have no return address or save it for later use.
var irregularFunctions = []string{"_start", "setjmp", "_setjmp", "sigsetjmp", "__sigsetjmp", "getcontext", "swapcontext"}

// sites are the places in a file at which a program runs.
type sites struct {
	offsets []uint64
	// hijack makes the kernel replace the return address there, and run the program when
	// the function returns.
	hijack bool
}

// A meteredReader bounds the work that a hostile file can cause.
type meteredReader struct {
	ctx    context.Context
	file   io.ReaderAt
	shared *rate.Limiter
	total  int
}

func (r *meteredReader) ReadAt(p []byte, offset int64) (int, error) {
	cost := max(len(p), minRead)
	r.total += cost
	if r.total > maxFileReads {
		return 0, fmt.Errorf("searching the file exceeds %d MiB of reads", maxFileReads>>20)
	}
	if err := r.shared.WaitN(r.ctx, cost); err != nil {
		return 0, err
	}
	return r.file.ReadAt(p, offset)
}

// locate returns the sites of each probe in a file, or the reason why it has none.
func locate(r io.ReaderAt, probes []*Probe) (map[*Probe]sites, map[*Probe]error) {
	var names []string
	for _, p := range probes {
		if !slices.Contains(names, p.Symbol) {
			names = append(names, p.Symbol)
		}
	}
	var functions map[string][]symbols.Function
	b, err := symbols.OpenBinary(r)
	if err == nil {
		functions, err = b.Find(names...)
	}
	found, results := make(map[*Probe]sites), make(map[*Probe]error)
	total := 0
	for _, p := range probes {
		results[p] = err
		if err == nil {
			var offsets []uint64
			offsets, results[p] = locateProbe(r, b, p, functions[p.Symbol])
			found[p] = sites{offsets, p.Return && !b.HasGo}
		}
		total += len(found[p].offsets)
		if results[p] == nil && total > maxFileSites {
			results[p] = fmt.Errorf("the file needs more than %d probes", maxFileSites)
		}
	}
	return found, results
}

func locateProbe(r io.ReaderAt, b *symbols.Binary, p *Probe, functions []symbols.Function) (all []uint64, err error) {
	if len(functions) == 0 {
		return nil, fmt.Errorf("function %s is %w", p.Symbol, errMissing)
	}
	if p.Return && (p.Offset != 0 || slices.Contains(irregularFunctions, p.Symbol)) {
		return nil, fmt.Errorf("%w: %s+%d is not the start of an ordinary function", errUnsafe, p.Symbol, p.Offset)
	}
	if p.Return && !b.HasGo {
		if err := checkReturnProbes(); err != nil {
			return nil, fmt.Errorf("%w: %w", errUnsafe, err)
		}
	}
	for _, fn := range functions {
		switch {
		case fn.Indirect:
			return nil, fmt.Errorf("%s is an indirect function, whose implementation is chosen at run time", p.Symbol)
		case p.Offset >= max(fn.Size, 1): // a symbol of unknown size can be probed only at its start
			return nil, fmt.Errorf("%s+%d is outside the function's code", p.Symbol, p.Offset)
		case !b.HasGo || p.Offset != 0:
			all = append(all, fn.Offset+p.Offset)
			continue
		}
		offsets, err := locateInGo(r, b, p, fn)
		if err != nil {
			return nil, err
		}
		for _, offset := range offsets {
			all = append(all, fn.Offset+uint64(offset))
		}
	}
	if len(all) > maxSites {
		return nil, fmt.Errorf("%s needs more than %d probes", p.Symbol, maxSites)
	}
	return all, nil
}

// locateInGo returns offsets within a function of a file that contains Go code. The Go
// runtime inspects and moves its stacks, and crashes if a return address was replaced.
func locateInGo(r io.ReaderAt, b *symbols.Binary, p *Probe, fn symbols.Function) ([]int, error) {
	code := make([]byte, min(fn.Size, maxFunctionSize))
	if _, err := r.ReadAt(code, int64(fn.Offset)); err != nil {
		return nil, fmt.Errorf("read the code of %s: %w", p.Symbol, err)
	}
	decode := decoders[b.Machine]
	if decode == nil {
		return nil, fmt.Errorf("cannot decode the instructions of %v", b.Machine)
	}
	if !p.Return {
		return []int{skipStackCheck(code, decode)}, nil
	}
	offsets, err := findReturns(code, decode)
	if fn.Size > maxFunctionSize {
		err = errors.New("it is too large")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: the Go runtime inspects and moves its stacks, and the RET instructions of %s cannot be probed instead: %w", errUnsafe, p.Symbol, err)
	}
	return offsets, nil
}
