package sqlite

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/ncruces/go-sqlite3"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
)

// ReasonQuery: a query is no SQL that reads, or took too long.
const ReasonQuery = "BAD_QUERY"

// queryMemory is what a query may take, in bytes.
const queryMemory = 64 << 20

// Query has the rows of a SELECT, in SQLite's dialect, and returns when ctx ends, when each
// returns an error, or after the last one. columns is called before the first row, with the
// names of the columns and of the tables that are read. Values are nil, int64, float64, string
// or []byte. Errors of the query are [errs.Error].
func (s *Store) Query(ctx context.Context, sql string, columns func(names, tables []string) error, each func([]any) error) (err error) {
	db, err := sqlite3.OpenContext(sqlite3.WithMaxMemory(ctx, queryMemory), "file:"+s.path+"?mode=ro")
	if err != nil {
		return fmt.Errorf("open the file of rows for reading: %w", err)
	}
	defer func() { err = errors.Join(err, db.Close()) }()
	db.SetInterrupt(ctx)
	// Other files of the node are none of a query's business.
	db.Limit(sqlite3.LIMIT_ATTACHED, 0)
	var tables []string
	if err := errors.Join(db.BusyTimeout(busyFor), db.SetAuthorizer(readOnly(&tables))); err != nil {
		return err
	}
	bad := func(err error) error {
		if gone := context.Cause(ctx); gone != nil {
			return gone
		}
		return errs.New(codes.InvalidArgument, ReasonQuery, "the query does not work: %w", err).
			WithHint("it is one SELECT in SQLite's dialect; tables have the names of modules, in double quotes if there is a dash")
	}
	stmt, tail, err := db.Prepare(sql)
	if err != nil {
		return bad(err)
	}
	defer func() { err = errors.Join(err, stmt.Close()) }()
	if stmt == nil || tail != "" {
		return bad(errors.New("want one statement"))
	}
	names := make([]string, stmt.ColumnCount())
	for i := range names {
		names[i] = stmt.ColumnName(i)
	}
	if err := columns(names, tables); err != nil {
		return err
	}
	for stmt.Step() {
		row := make([]any, len(names))
		if err := stmt.Columns(row...); err != nil {
			return bad(err)
		}
		if err := each(row); err != nil {
			return err
		}
	}
	if err := stmt.Err(); err != nil {
		return bad(err)
	}
	return nil
}

// readOnly allows what a SELECT needs, and notes the tables that it reads.
func readOnly(tables *[]string) func(sqlite3.AuthorizerActionCode, string, string, string, string) sqlite3.AuthorizerReturnCode {
	return func(action sqlite3.AuthorizerActionCode, table, _, _, _ string) sqlite3.AuthorizerReturnCode {
		switch action {
		case sqlite3.AUTH_READ:
			if !slices.Contains(*tables, table) {
				*tables = append(*tables, table)
			}
			return sqlite3.AUTH_OK
		case sqlite3.AUTH_SELECT, sqlite3.AUTH_FUNCTION, sqlite3.AUTH_RECURSIVE:
			return sqlite3.AUTH_OK
		}
		return sqlite3.AUTH_DENY
	}
}
