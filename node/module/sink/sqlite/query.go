package sqlite

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/ncruces/go-sqlite3"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
)

// Error reasons.
const (
	// ReasonQuery means that a query is not a single valid SELECT statement.
	ReasonQuery = "BAD_QUERY"
	// ReasonTooLarge means that a query exceeded a memory or storage limit.
	ReasonTooLarge = "QUERY_TOO_LARGE"
	// ReasonCrashed means that SQLite crashed while running a query.
	ReasonCrashed = "QUERY_CRASHED"
)

// Limits of one query, in bytes.
const (
	// MaxRowBytes limits each value and the total size of a result row.
	MaxRowBytes = 4 << 20
	queryMemory = 64 << 20
	// queryTempBytes suffices to sort a database of the default size.
	queryTempBytes = DefaultBytes
)

const (
	// maxWALBytes is the size of the write-ahead log above which new queries wait.
	maxWALBytes = 64 << 20
	// checkpointRetry is how often a waiting query tries to truncate the log.
	checkpointRetry = 100 * time.Millisecond
)

// Results receives the output of a query. An error from either function aborts the
// query and is returned to its caller.
type Results struct {
	// Header is called first, with the result's column names and the tables read.
	Header func(columns, tables []string) error
	// Row is called for each row. Values are nil, int64, float64, string or []byte.
	Row func(values []any) error
}

// A QueryFunc runs a SELECT statement on the database at path, like [QueryFile].
type QueryFunc func(ctx context.Context, path, sql string, results Results) error

// Query runs an untrusted SELECT statement with [Options.Query].
func (s *Store) Query(ctx context.Context, sql string, results Results) error {
	// SQLite can reset the log only when it has no readers, so an unbroken chain of
	// overlapping queries would make it grow forever.
	for !s.trimWAL() {
		if retry.Sleep(ctx, checkpointRetry) != nil {
			return context.Cause(ctx)
		}
	}
	return s.opts.Query(ctx, s.path, sql, results)
}

// trimWAL truncates an oversized write-ahead log. It reports false if running
// queries prevent that.
func (s *Store) trimWAL() bool {
	if info, err := os.Stat(s.path + "-wal"); err != nil || info.Size() <= s.opts.walBytes {
		return true
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// Waiting for readers here would stall writes. Setting the timeout cannot fail.
	_ = s.db.BusyTimeout(0)
	_, _, err := s.db.WALCheckpoint("main", sqlite3.CHECKPOINT_TRUNCATE)
	_ = s.db.BusyTimeout(busyTimeout)
	if errors.Is(err, sqlite3.BUSY) {
		return false
	}
	if err != nil {
		s.opts.Logger.Warn("failed to truncate the write-ahead log", "path", s.path, "err", err)
	}
	return true
}

// QueryFile runs a SELECT statement in the current process. SQLite checks ctx only
// between instructions, and one call of a function such as instr can take minutes,
// so untrusted queries belong in a process that can be killed.
func QueryFile(ctx context.Context, path, sql string, results Results) (err error) {
	defer func() {
		if v := recover(); v != nil {
			err = panicError(v)
		}
	}()
	vfsName, unregister := registerQuotaVFS(queryTempBytes)
	defer unregister()
	db, err := sqlite3.OpenContext(sqlite3.WithMaxMemory(ctx, queryMemory), "file:"+url.PathEscape(path)+"?mode=ro&vfs="+vfsName)
	if err != nil {
		return fmt.Errorf("open %s: %w", path, err)
	}
	defer db.Close()
	db.SetInterrupt(ctx)
	db.Limit(sqlite3.LIMIT_ATTACHED, 0)
	db.Limit(sqlite3.LIMIT_LENGTH, MaxRowBytes)
	var tables []string
	if err := errors.Join(db.BusyTimeout(busyTimeout), db.SetAuthorizer(readOnly(&tables))); err != nil {
		return err
	}
	stmt, tail, err := db.Prepare(sql)
	if err != nil {
		return queryError(ctx, err)
	}
	defer stmt.Close()
	if stmt == nil || strings.TrimSpace(tail) != "" {
		return queryError(ctx, errors.New("want exactly one statement"))
	}
	columns := make([]string, stmt.ColumnCount())
	for i := range columns {
		columns[i] = stmt.ColumnName(i)
	}
	if err := results.Header(columns, tables); err != nil {
		return err
	}
	for stmt.Step() {
		values, err := scanRow(stmt)
		if err != nil {
			return queryError(ctx, err)
		}
		if err := results.Row(values); err != nil {
			return err
		}
	}
	if err := stmt.Err(); err != nil {
		return queryError(ctx, err)
	}
	return nil
}

// scanRow copies the current row out of SQLite's memory, after checking its size.
func scanRow(stmt *sqlite3.Stmt) ([]any, error) {
	values, size := make([]any, stmt.ColumnCount()), 0
	for i := range values {
		if t := stmt.ColumnType(i); t == sqlite3.TEXT || t == sqlite3.BLOB {
			size += len(stmt.ColumnRawBlob(i))
		}
		if size > MaxRowBytes {
			return nil, sqlite3.TOOBIG
		}
	}
	return values, stmt.Columns(values...)
}

// queryError converts a SQLite error to an error for the user.
func queryError(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case errors.Is(err, sqlite3.TOOBIG):
		return limitError("value or row size", MaxRowBytes)
	case errors.Is(err, sqlite3.FULL):
		return limitError("temporary storage", queryTempBytes)
	}
	return errs.New(codes.InvalidArgument, ReasonQuery, "invalid query: %w", err).
		WithHint("use a single SQLite SELECT statement; tables are named after modules, and names with a dash need double quotes")
}

// panicError converts a recovered panic. The library reports memory exhaustion by
// panicking with an unexported error.
func panicError(v any) error {
	if strings.Contains(fmt.Sprint(v), "out of memory") {
		return limitError("memory", queryMemory)
	}
	return errs.New(codes.Internal, ReasonCrashed, "query crashed: %v", v)
}

func limitError(resource string, limit int) error {
	return errs.New(codes.ResourceExhausted, ReasonTooLarge, "query exceeded the %s limit of %d MiB", resource, limit>>20).
		WithHint("select less data, for example with WHERE or LIMIT")
}

// readOnly returns an authorizer that allows only SELECT and records the tables read.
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
