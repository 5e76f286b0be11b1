package pgdb

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// BeginSQL starts every transaction. The settings keep a locked table from occupying
// a connection, and a dead client from holding locks.
const BeginSQL = `BEGIN ISOLATION LEVEL READ COMMITTED;
SET LOCAL lock_timeout = '2s';
SET LOCAL statement_timeout = '30s';
SET LOCAL idle_in_transaction_session_timeout = '30s';
SET LOCAL tcp_keepalives_idle = 15;
SET LOCAL tcp_keepalives_interval = 5;
`

// systemColumns exist in every PostgreSQL table.
var systemColumns = []string{"tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"}

// MaxIdentifier is the length in bytes at which PostgreSQL cuts names.
const MaxIdentifier = 63

// QuoteName returns s as an SQL identifier.
func QuoteName(s string) string { return `"` + strings.ReplaceAll(s, `"`, `""`) + `"` }

// QuoteText returns s as an SQL string literal.
func QuoteText(s string) string {
	return "E'" + strings.ReplaceAll(strings.ReplaceAll(s, `\`, `\\`), "'", "''") + "'"
}

// A Table is the current definition of a PostgreSQL table.
type Table struct {
	Name  string
	Types map[string]string // by column name; empty if the table does not exist
}

// DescribeSQL returns the query for [NewTable].
func DescribeSQL(name string) string {
	return fmt.Sprintf(`SELECT attname, typname FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
		WHERE attrelid = to_regclass(%s) AND NOT attisdropped`, QuoteText(QuoteName(name)))
}

// NewTable decodes the result of [DescribeSQL].
func NewTable(name string, description *pgconn.Result) Table {
	t := Table{Name: name, Types: make(map[string]string)}
	for _, row := range description.Rows {
		t.Types[string(row[0])] = string(row[1])
	}
	return t
}

// A Column has an unquoted name and PostgreSQL's internal name for its type.
type Column struct{ Name, Type string }

// Place returns the column of t that takes the values of c, and whether t has it already.
// Existing columns never change, because they hold rows and other nodes may run another
// version of the module: a column with a new type gets another name.
func (t Table) Place(c Column) (_ Column, exists bool, err error) {
	if cmp.Or(t.Types[c.Name], c.Type) != c.Type || slices.Contains(systemColumns, c.Name) || len(c.Name) > MaxIdentifier {
		c.Name = c.typedName()
	}
	have, exists := t.Types[c.Name]
	if exists && have != c.Type {
		return c, true, fmt.Errorf("column %q of table %q has type %s, want %s", c.Name, t.Name, have, c.Type)
	}
	return c, exists, nil
}

// typedName returns NAME$TYPE, which needs no quotes and which no module can use.
func (c Column) typedName() string {
	suffix := "$" + c.Type
	if len(c.Name)+len(suffix) <= MaxIdentifier {
		return c.Name + suffix
	}
	suffix = fmt.Sprintf("$%08x%s", crc32.ChecksumIEEE([]byte(c.Name)), suffix)
	return c.Name[:MaxIdentifier-len(suffix)] + suffix
}

// ChangeTable runs the statements that plan returns for a table's current definition.
// Concurrent calls are serialized, because even CREATE TABLE IF NOT EXISTS fails in a race.
func ChangeTable(ctx context.Context, c *pgconn.PgConn, name string, plan func(Table) (sql string, err error)) error {
	lock := fmt.Sprintf("SELECT pg_advisory_xact_lock(hashtext('trivet'), hashtext(%s));", QuoteText(name))
	results, err := c.Exec(ctx, BeginSQL+lock+DescribeSQL(name)).ReadAll()
	if err != nil {
		return err
	}
	sql, err := plan(NewTable(name, results[len(results)-1]))
	if err != nil {
		return err
	}
	return c.Exec(ctx, sql+"COMMIT").Close()
}
