//go:build linux

package symbols

import (
	"debug/elf"
	"errors"
	"io"
	"slices"
	"time"

	"golang.org/x/time/rate"
)

// The work of a scan is counted in comparisons, each about a nanosecond.
const (
	// readWork is the work of reading one symbol.
	readWork = 8
	// Scans above smallScan share scanRate per second, so that huge symbol tables can
	// neither take a core nor delay ordinary programs.
	smallScan           = 1_000_000
	scanRate, scanBurst = 250_000_000, 2_000_000_000
	// maxSymbols is several times the count in the largest known programs.
	maxSymbols = 8 << 20
)

var errLargeTable = errors.New("its symbol table is too large to search now")

// A query is the search for the function at one address.
type query struct {
	address uint64
	// bias is the difference between addresses and file offsets.
	bias uint64
	// span narrows to the addresses that have the same answer.
	span
	// best is the symbol that fits best so far. Its size is 0 if there is none.
	best symbol
}

type symbol struct {
	start, size uint64
	name        uint32 // offset in the string table
	info        byte
}

// narrow excludes the addresses beyond a point at which a function starts or ends.
func (q *query) narrow(boundary uint64) {
	if boundary <= q.address {
		q.start = max(q.start, boundary)
	} else {
		q.end = min(q.end, boundary)
	}
}

// consider prefers the innermost symbol, and among aliases an exported one.
func (q *query) consider(s symbol) {
	q.narrow(s.start)
	q.narrow(s.start + s.size)
	if q.address-s.start >= s.size {
		return
	}
	replacesLocalAlias := s.size == q.best.size && elf.ST_BIND(q.best.info) == elf.STB_LOCAL
	if q.best.size == 0 || s.size < q.best.size || replacesLocalAlias {
		q.best = s
	}
}

// resolveOffsets returns a span for each offset in an ELF file, in the same order. The
// symbols are read from names, which is that file or its debug file.
func resolveOffsets(r, names io.ReaderAt, offsets []uint64, largeScans *rate.Limiter) ([]span, error) {
	f, err := openELF(r)
	if err != nil {
		return nil, err
	}
	goFuncs := openGoTable(f)
	queries := make([]query, len(offsets))
	var remaining []*query
	for i, offset := range offsets {
		q := &queries[i]
		at := slices.IndexFunc(f.segments, func(s extent) bool { return offset-s.offset < s.size })
		if at < 0 {
			q.span = span{start: offset, end: offset + 1}
			continue
		}
		s := f.segments[at]
		*q = query{
			address: offset - s.offset + s.address,
			bias:    s.address - s.offset,
			span:    span{start: s.address, end: s.address + s.size},
		}
		if goFuncs == nil || !goFuncs.resolve(q) {
			remaining = append(remaining, q)
		}
	}
	if err := f.resolveNative(remaining, names, largeScans); err != nil {
		return nil, err
	}
	spans := make([]span, len(queries))
	for i, q := range queries {
		spans[i] = span{start: q.start - q.bias, end: q.end - q.bias, name: cleanName(q.name), entry: q.entry}
		if offsets[i] < spans[i].start || offsets[i] >= spans[i].end {
			return nil, errMalformed // a range wraps around
		}
	}
	return spans, f.err
}

// resolveNative answers the queries from the symbol table of names. For a function that has no symbol, it
// looks for the entry in f.
func (f *elfFile) resolveNative(queries []*query, names io.ReaderAt, largeScans *rate.Limiter) error {
	if len(queries) == 0 {
		return nil
	}
	symbols, err := openELF(names)
	if err != nil {
		return err
	}
	if err := symbols.scanSymbols(queries, largeScans); err != nil {
		return err
	}
	for _, q := range queries {
		if q.name == "" {
			f.findEntry(q)
		}
	}
	return nil
}

// scanSymbols answers the queries in one pass over the symbol table, which is not
// sorted.
func (f *elfFile) scanSymbols(queries []*query, largeScans *rate.Limiter) error {
	table, names := f.sections[".symtab"], f.sections[".strtab"]
	if table.size == 0 {
		table, names = f.sections[".dynsym"], f.sections[".dynstr"] // these survive stripping
	}
	size := 8 + 2*f.word
	count := table.size / size
	if count > maxSymbols {
		return errLargeTable
	}
	if work := int(count) * (readWork + len(queries)); work > smallScan && !largeScans.AllowN(time.Now(), work) {
		return errLargeTable
	}
	const batch = 2048
	buf := make([]byte, min(count, batch)*size)
	for i := uint64(0); i < count && f.err == nil; i += batch {
		entries := f.fill(buf[:min(count-i, batch)*size], table.offset+i*size)
		f.considerSymbols(entries, size, queries)
	}
	for _, q := range queries {
		if q.best.size > 0 {
			q.name = demangleName(f.readName(names, uint64(q.best.name)))
		}
	}
	return f.err
}

// considerSymbols offers the functions among entries, which have size bytes each, to all queries.
func (f *elfFile) considerSymbols(entries []byte, size uint64, queries []*query) {
	for b := entries; len(b) > 0; b = b[size:] {
		if s, defined := f.parseSymbol(b); defined && s.size > 0 && elf.ST_TYPE(s.info) == elf.STT_FUNC {
			for _, q := range queries {
				q.consider(s)
			}
		}
	}
}

// parseSymbol parses a symbol and reports whether this file defines it.
func (f *elfFile) parseSymbol(b []byte) (symbol, bool) {
	rest := b[4:] // st_info, st_other and st_shndx
	if f.word == 4 {
		rest = b[12:]
	}
	s := symbol{name: order.Uint32(b), start: f.wordAt(b, 1), size: f.wordAt(b, 2), info: rest[0]}
	return s, elf.SectionIndex(order.Uint16(rest[2:])) != elf.SHN_UNDEF
}
