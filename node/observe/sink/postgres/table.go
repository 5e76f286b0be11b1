package postgres

import (
	"context"
	"fmt"
	"strings"

	"trivet/internal/format"
	"trivet/internal/rows/pgdb"
	"trivet/rowset"
)

// sqlTypes gives PostgreSQL's internal name for the type of each column. Queries of the
// local stores use the same types, so that one statement serves both.
var sqlTypes = map[rowset.Type]string{
	rowset.Uint: "numeric", rowset.Int: "int8", rowset.Float: "float8", rowset.Bool: "bool",
	rowset.Time: "timestamptz", rowset.Duration: "interval",
	rowset.Text: "text", rowset.Stack: "text", rowset.Bytes: "bytea", rowset.IP: "inet", rowset.JSON: "jsonb",
}

// trailingColumns follow the module's columns, as in appendRows.
var trailingColumns = []pgdb.Column{
	{Name: rowset.ColumnNode, Type: "text"},
	{Name: "trivet_nanos", Type: "int2"},
	{Name: "trivet_store", Type: "uuid"},
	{Name: "trivet_row", Type: "int8"},
}

// No module's table may have its name.
const createCursorsSQL = `CREATE TABLE trivet_cursors (
	module text NOT NULL, node text NOT NULL, store uuid NOT NULL,
	next_row bigint NOT NULL, skipped_rows bigint NOT NULL DEFAULT 0, updated timestamptz NOT NULL DEFAULT now(),
	PRIMARY KEY (node, store));`

// tablesVersion is the format version of the cursors and of the modules' tables.
const tablesVersion = 1

// versionSQL returns the version in the comment on the cursors, as in "format-version 2". Version 1 has none.
const versionSQL = `SELECT substring(obj_description(to_regclass('trivet_cursors'), 'pg_class') FROM '^` + format.FileName + ` ([0-9]+)')`

// checkVersion returns an error if a newer node has changed the tables, which all nodes share.
func checkVersion(ctx context.Context, c *conn) error {
	results, err := c.Exec(ctx, versionSQL).ReadAll()
	if err != nil {
		return err
	}
	return format.CheckText("the table trivet_cursors", string(results[0].Rows[0][0]), tablesVersion)
}

// tableName returns the name of a module's table, which needs no quotes.
func tableName(module string) string { return strings.ReplaceAll(module, "-", "_") }

// matchColumns returns the quoted column names for COPY, and the definitions of the columns that
// the table lacks.
func matchColumns(t pgdb.Table, columns rowset.Columns) (names, missing []string, err error) {
	if len(t.Types) > 0 && t.Types["trivet_row"] == "" {
		return nil, nil, fmt.Errorf("table %q was not created by trivet; rename it, "+
			"or set another search_path in the connection URL", t.Name)
	}
	var all []pgdb.Column
	for _, c := range columns {
		all = append(all, pgdb.Column{Name: strings.ToLower(c.Name), Type: sqlTypes[c.Type]})
		if c.Type == rowset.Duration {
			// An interval has only microseconds.
			all = append(all, pgdb.Column{Name: strings.ToLower(c.Name) + "$nanos", Type: "int2"})
		}
	}
	for _, c := range append(all, trailingColumns...) {
		c, exists, err := t.Place(c)
		if err != nil {
			return nil, nil, err
		}
		if !exists {
			missing = append(missing, pgdb.QuoteName(c.Name)+" "+c.Type)
		}
		names = append(names, pgdb.QuoteName(c.Name))
	}
	return names, missing, nil
}

// migrate creates the missing tables and columns for a module.
func migrate(ctx context.Context, c *conn, module string, columns rowset.Columns) error {
	err := pgdb.ChangeTable(ctx, c.PgConn, "trivet_cursors", func(t pgdb.Table) (string, error) {
		if len(t.Types) > 0 {
			return "", nil
		}
		return createCursorsSQL, nil
	})
	if err != nil {
		return err
	}
	return pgdb.ChangeTable(ctx, c.PgConn, tableName(module), func(t pgdb.Table) (string, error) {
		_, missing, err := matchColumns(t, columns)
		switch {
		case len(missing) == 0:
			return "", err
		case len(t.Types) > 0:
			return fmt.Sprintf("ALTER TABLE %s ADD %s;", pgdb.QuoteName(t.Name), strings.Join(missing, ", ADD ")), nil
		}
		// A BRIN index serves time ranges and costs COPY almost nothing.
		return fmt.Sprintf(`CREATE TABLE %[1]s (%[2]s); CREATE INDEX ON %[1]s USING brin ("time");`,
			pgdb.QuoteName(t.Name), strings.Join(missing, ", ")), nil
	})
}
