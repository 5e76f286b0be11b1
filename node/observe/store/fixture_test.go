package store

import (
	"crypto/rand"
	"log/slog"
	"slices"
	"testing"
	"time"

	"go.uber.org/goleak"

	"trivet/node/observe/sink"
	"trivet/rowset"
	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var columns = rowset.Columns{{Name: "time", Type: rowset.Time}, {Name: "n", Type: rowset.Uint}, {Name: "padding", Type: rowset.Bytes}}

// block returns a row for each number, with that much incompressible padding.
func block(padding int, numbers ...uint64) rowset.Block {
	b, random := rowset.Block{Columns: columns, Len: len(numbers)}, make([]byte, padding)
	for _, n := range numbers {
		rand.Read(random)
		b.Data = rowset.AppendBytes(rowset.AppendNumber(rowset.AppendNumber(b.Data, uint64(time.Now().UnixNano())), n), random)
	}
	return b
}

type fixture struct {
	*Store
	t testing.TB
}

func openFixture(t testing.TB, dir string, opts Options) fixture {
	t.Helper()
	opts.Logger = slog.New(slog.DiscardHandler)
	s, err := Open(dir, opts)
	check(t, err)
	t.Cleanup(func() { check(t, s.Close()) })
	return fixture{s, t}
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (f fixture) reopen() fixture {
	check(f.t, f.Close())
	return openFixture(f.t, f.dir, f.opts)
}

func (f fixture) write(module string, b rowset.Block) {
	f.Open(sink.Schema{Module: module, Columns: b.Columns}).Append(b)
	f.table(module).flush()
}

func (f fixture) numbers(module string, r Range) (numbers []uint64) {
	f.t.Helper()
	check(f.t, f.Scan(f.t.Context(), module, r, func(_ uint64, b rowset.Block) error {
		for row := range b.Rows() {
			numbers = append(numbers, row[1].Number)
		}
		return b.Validate()
	}))
	return numbers
}

func (f fixture) wantRows(module string, want ...uint64) {
	f.t.Helper()
	if got := f.numbers(module, Range{}); !slices.Equal(got, want) {
		f.t.Errorf("rows of %s = %v, want %v", module, got, want)
	}
}

func (f fixture) wantGap(module string, cause Cause, rows uint64) Gap {
	f.t.Helper()
	gaps := f.Gaps(module, Range{})
	if len(gaps) != 1 || gaps[0].Cause != cause || gaps[0].Rows != rows {
		f.t.Fatalf("Gaps(%s) = %v, want %d rows because %s", module, gaps, rows, cause)
	}
	return gaps[0]
}

func (f fixture) position(module string) Position { return f.Logs()[module].Position() }
