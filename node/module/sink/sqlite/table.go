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
	"trivet/node/module/sink"
)

// Write stores a batch in one transaction, creating or extending its table first.
func (s *Store) Write(b sink.Batch) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.schemas[b.Module] != b.Schema {
		if err := ensureTable(s.db, b.Schema); err != nil {
			return fmt.Errorf("create table %s: %w", b.Module, err)
		}
		s.schemas[b.Module] = b.Schema
	}
	if b.Len() == 0 {
		return nil
	}
	if err := insertBatch(s.db, b); err != nil {
		return fmt.Errorf("insert into %s: %w", b.Module, err)
	}
	s.rowCounts[b.Module] += int64(b.Len())
	return nil
}

func insertBatch(db *sqlite3.Conn, b sink.Batch) (err error) {
	tx, err := db.BeginImmediate()
	if err != nil {
		return err
	}
	defer tx.End(&err)
	names, params := make([]string, len(b.Columns)), make([]string, len(b.Columns))
	for i, c := range b.Columns {
		names[i], params[i] = sqlite3.QuoteIdentifier(c.Name), "?"
	}
	stmt, _, err := db.Prepare(fmt.Sprintf("INSERT INTO %s (%s) VALUES (%s)",
		sqlite3.QuoteIdentifier(b.Module), strings.Join(names, ", "), strings.Join(params, ", ")))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stmt.Close()) }()
	for values := range b.Rows() {
		for i, v := range values {
			if err := bind(stmt, i+1, v); err != nil {
				return err
			}
		}
		if err := stmt.Exec(); err != nil {
			return err
		}
	}
	last, now := db.LastInsertRowID(), time.Now().UnixMilli()
	first := last - int64(b.Len()) + 1
	return db.Exec(fmt.Sprintf("INSERT INTO trivet_ranges VALUES (%s, %d, %d, %d, %d, %d)",
		sqlite3.Quote(b.Module), first, last, now, now, b.Dropped))
}

// ensureTable creates the module's table or adds missing columns. It never drops a
// column.
func ensureTable(db *sqlite3.Conn, schema *sink.Schema) error {
	table := sqlite3.QuoteIdentifier(schema.Module)
	defs := make([]string, len(schema.Columns))
	for i, c := range schema.Columns {
		defs[i] = sqlite3.QuoteIdentifier(c.Name) + " " + sqlType(c.Type)
	}
	// AUTOINCREMENT prevents reuse of row IDs, which would make ranges overlap.
	if err := db.Exec(fmt.Sprintf("CREATE TABLE IF NOT EXISTS %s (trivet_row INTEGER PRIMARY KEY AUTOINCREMENT, %s)",
		table, strings.Join(defs, ", "))); err != nil {
		return err
	}
	for i, c := range schema.Columns {
		if _, _, _, _, _, err := db.TableColumnMetadata("", schema.Module, c.Name); err == nil {
			continue
		}
		if err := db.Exec(fmt.Sprintf("ALTER TABLE %s ADD COLUMN %s", table, defs[i])); err != nil {
			return err
		}
	}
	return nil
}

// sqlType returns the SQLite type of a column.
func sqlType(t modbundle.Type) string {
	switch t {
	case "f64":
		return "REAL"
	case "time", "ip":
		return "TEXT"
	}
	switch elem, _, _ := t.Array(); elem {
	case "text", modbundle.UserStack, modbundle.KernelStack:
		return "TEXT"
	case "bytes":
		return "BLOB"
	}
	return "INTEGER"
}

// timeFormat sorts lexically and is accepted by SQLite's date functions.
const timeFormat = "2006-01-02T15:04:05.000000Z"

func bind(stmt *sqlite3.Stmt, param int, v any) error {
	switch v := v.(type) {
	case uint64:
		if v > math.MaxInt64 {
			return stmt.BindText(param, fmt.Sprint(v))
		}
		return stmt.BindInt64(param, int64(v))
	case int64:
		return stmt.BindInt64(param, v)
	case float64:
		return stmt.BindFloat(param, v)
	case bool:
		return stmt.BindBool(param, v)
	case string:
		return stmt.BindText(param, v)
	case []byte:
		return stmt.BindBlob(param, v)
	case time.Time:
		return stmt.BindText(param, v.UTC().Format(timeFormat))
	case time.Duration:
		return stmt.BindInt64(param, int64(v))
	case netip.Addr:
		return stmt.BindText(param, v.String())
	}
	return fmt.Errorf("unsupported column value of type %T", v)
}
