package sqlite

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"strings"
	"time"

	"github.com/ncruces/go-sqlite3"

	"trivet/internal/modbundle"
	"trivet/node/module/row"
)

// Table is that of a module. It is safe for concurrent use.
type Table struct {
	store   *Store
	name    string
	columns []modbundle.Column
	layout  *row.Layout

	waiting []byte // guarded by store.mu
	lost    uint64 // guarded by store.mu; rows that were dropped since the last range
	wrote   int64  // guarded by store.mu; when the last range was written, in unix ms
	stats   Stats  // guarded by store.mu; of all versions of the module
	made    bool   // belongs to the writer
}

// Table returns that of a module, which queries soon find. Columns that another version of
// the module did not have are added, none is taken away. symbols names the functions
// in stacks; nil: they stay numbers.
func (s *Store) Table(m *modbundle.Manifest, symbols row.Symbols) *Table {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := &Table{store: s, name: m.Name, columns: m.Columns, layout: row.NewLayout(m)}
	t.layout.Symbols = symbols
	if old := s.tables[m.Name]; old != nil {
		// What waits has the columns of the version before, and would be misread.
		t.lost, t.wrote, t.stats = old.lost+uint64(len(old.waiting)/old.layout.Size), old.wrote, old.stats
		t.stats.Dropped += t.lost - old.lost
		s.waiting -= len(old.waiting)
		old.waiting = nil
	}
	s.tables[m.Name] = t
	s.wakeWriter()
	return t
}

// Append adds rows, one behind the other. It never waits.
func (t *Table) Append(rows []byte) {
	s := t.store
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.followers[t.name] {
		f.put(t, rows)
	}
	// One may have as much as is left for all others, so that there always is something.
	if len(t.waiting)+len(rows) > s.o.queue-s.waiting {
		n := uint64(len(rows) / t.layout.Size)
		t.lost += n
		t.stats.Dropped += n
		return
	}
	s.waiting += len(rows)
	t.waiting = append(t.waiting, rows...)
	s.wakeWriter()
}

func (s *Store) wakeWriter() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// batch is what is written of a table at once.
type batch struct {
	table *Table
	rows  []byte
	lost  uint64
}

func (b batch) insert(db *sqlite3.Conn) (n uint64, err error) {
	t := b.table
	if !t.made {
		if err := t.make(db); err != nil {
			return 0, err
		}
		t.made = true
	}
	if len(b.rows) == 0 {
		return 0, nil
	}
	names, marks := make([]string, len(t.columns)), make([]string, len(t.columns))
	for i, c := range t.columns {
		names[i], marks[i] = sqlite3.QuoteIdentifier(c.Name), "?"
	}
	stmt, _, err := db.Prepare(fmt.Sprintf("INSERT INTO %s (%s) VALUES (%s)",
		sqlite3.QuoteIdentifier(t.name), strings.Join(names, ", "), strings.Join(marks, ", ")))
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, stmt.Close()) }()
	clock := row.Now()
	first := int64(0)
	for rest := b.rows; len(rest) >= t.layout.Size; rest = rest[t.layout.Size:] {
		for i, v := range t.layout.Values(rest[:t.layout.Size], clock) {
			if err := bind(stmt, i+1, v); err != nil {
				return n, err
			}
		}
		if err := stmt.Exec(); err != nil {
			return n, err
		}
		if n++; n == 1 {
			first = db.LastInsertRowID()
		}
	}
	now := time.Now().UnixMilli()
	return n, db.Exec(fmt.Sprintf("INSERT INTO trivet_ranges VALUES (%s, %d, %d, %d, %d, %d)",
		sqlite3.Quote(t.name), first, db.LastInsertRowID(), now, now, b.lost))
}

// make makes the table, or adds the columns that it lacks.
func (t *Table) make(db *sqlite3.Conn) error {
	table := sqlite3.QuoteIdentifier(t.name)
	defs := make([]string, len(t.columns))
	for i, c := range t.columns {
		defs[i] = sqlite3.QuoteIdentifier(c.Name) + " " + declared(c.Type)
	}
	// Numbers of rows are never used again, so that those of a range are its own.
	if err := db.Exec(fmt.Sprintf("CREATE TABLE IF NOT EXISTS %s (trivet_row INTEGER PRIMARY KEY AUTOINCREMENT, %s)",
		table, strings.Join(defs, ", "))); err != nil {
		return err
	}
	for i, c := range t.columns {
		if _, _, _, _, _, err := db.TableColumnMetadata("", t.name, c.Name); err == nil {
			continue
		}
		if err := db.Exec(fmt.Sprintf("ALTER TABLE %s ADD COLUMN %s", table, defs[i])); err != nil {
			return err
		}
	}
	return nil
}

// declared is SQLite's type for a column.
func declared(t modbundle.Type) string {
	switch t {
	case "f64":
		return "REAL"
	case "time", "ip":
		return "TEXT"
	}
	switch of, _, _ := t.Array(); of {
	case "text", modbundle.UserStack, modbundle.KernelStack:
		return "TEXT"
	case "bytes":
		return "BLOB"
	}
	return "INTEGER"
}

// timeFormat sorts as text, and is understood by SQLite's functions.
const timeFormat = "2006-01-02T15:04:05.000000Z"

func bind(stmt *sqlite3.Stmt, at int, v any) error {
	switch v := v.(type) {
	case uint64:
		if v > math.MaxInt64 {
			return stmt.BindText(at, fmt.Sprint(v))
		}
		return stmt.BindInt64(at, int64(v))
	case int64:
		return stmt.BindInt64(at, v)
	case float64:
		return stmt.BindFloat(at, v)
	case bool:
		return stmt.BindBool(at, v)
	case string:
		return stmt.BindText(at, v)
	case []byte:
		return stmt.BindBlob(at, v)
	case time.Time:
		return stmt.BindText(at, v.UTC().Format(timeFormat))
	case time.Duration:
		return stmt.BindInt64(at, int64(v))
	case netip.Addr:
		return stmt.BindText(at, v.String())
	}
	return fmt.Errorf("a %T cannot be kept", v)
}
