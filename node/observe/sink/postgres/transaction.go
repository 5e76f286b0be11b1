package postgres

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/google/uuid"
	"github.com/jackc/pgx/v5/pgconn"

	"trivet/internal/rows/pgdb"
	"trivet/rowset"
)

// SQLSTATE codes, from appendix A of the PostgreSQL manual.
const undefinedTable, lockNotAvailable = "42P01", "55P03"

var (
	errNeedsMigration = errors.New("the table or a column is missing")
	errBatchFull      = errors.New("batch is full")
)

func hasCode(err error, code string) bool {
	pgErr, ok := errors.AsType[*pgconn.PgError](err)
	return ok && pgErr.Code == code
}

// export commits one batch, creating or extending the tables if necessary.
func (e *exporter) export(ctx context.Context, c *conn) error {
	if err := checkVersion(ctx, c); err != nil {
		return err
	}
	err := e.copyBatch(ctx, c)
	switch {
	case hasCode(err, lockNotAvailable):
		return errors.Join(err, e.terminateAbandoned(ctx, c))
	case !errors.Is(err, errNeedsMigration) && !hasCode(err, undefinedTable):
		return err
	}
	if err := c.exec(ctx, "ROLLBACK"); err != nil {
		return err
	}
	columns, _ := e.log.Version(e.log.Position().Exported)
	if err := migrate(ctx, c, e.module, columns); err != nil {
		return fmt.Errorf("create or alter table %q: %w", e.module, err)
	}
	return e.copyBatch(ctx, c)
}

// copyBatch runs one transaction. It leaves a failed one open.
func (e *exporter) copyBatch(ctx context.Context, c *conn) error {
	id := e.log.Position().ID
	table, cursor, err := e.lockCursor(ctx, c, id)
	if err != nil {
		return fmt.Errorf("lock table %q and its cursor: %w", tableName(e.module), err)
	}
	if cursor > e.log.Position().Next {
		e.logger.Warn("the row store is older than its export, as after a restore from a backup; giving it a new identity")
		return errors.Join(c.exec(ctx, "ROLLBACK"), e.log.RenewID())
	}
	e.observeCursor(cursor)
	columns, end := e.log.Version(cursor)
	names, missing, err := matchColumns(table, columns)
	if err != nil {
		return err
	}
	if len(missing) > 0 {
		return errNeedsMigration
	}
	// The server parses each block while the next is being encoded.
	var b batch
	var encoder sync.WaitGroup
	r, w := io.Pipe()
	encoder.Go(func() {
		var err error
		b, err = e.writeBatch(ctx, w, id, cursor, end)
		w.CloseWithError(err) // an error aborts the COPY, which then reports it
	})
	statement := fmt.Sprintf("COPY %s (%s) FROM STDIN (FORMAT binary)", pgdb.QuoteName(table.Name), strings.Join(names, ", "))
	_, err = c.CopyFrom(ctx, r, statement)
	r.Close()
	encoder.Wait()
	if err != nil {
		return fmt.Errorf("copy rows to %q: %w", table.Name, err)
	}
	e.mu.Lock()
	e.sent = b
	e.mu.Unlock()
	if err := c.exec(ctx, fmt.Sprintf(`UPDATE trivet_cursors SET next_row = %d, skipped_rows = skipped_rows + %d
		WHERE node = %s AND store = '%s'; COMMIT`, b.next, b.skipped, pgdb.QuoteText(e.sink.cfg.Node), id)); err != nil {
		return fmt.Errorf("commit rows to %q: %w", table.Name, err)
	}
	e.observeCursor(b.next)
	return nil
}

// lockCursor begins a transaction in which neither the cursor nor the table's columns
// can change. The columns are read every time, because binary COPY does not check types.
func (e *exporter) lockCursor(ctx context.Context, c *conn, id uuid.UUID) (t pgdb.Table, cursor uint64, err error) {
	name := tableName(e.module)
	results, err := c.Exec(ctx, pgdb.BeginSQL+fmt.Sprintf(`SET LOCAL application_name = 'trivet %[1]s';
		LOCK TABLE ONLY %[2]s IN ROW EXCLUSIVE MODE;
		INSERT INTO trivet_cursors (store, node, module, next_row) VALUES ('%[1]s', %[3]s, %[4]s, %[5]d)
		ON CONFLICT (node, store) DO UPDATE SET updated = now() RETURNING next_row,
			(SELECT min(module) FROM trivet_cursors WHERE module <> %[4]s AND replace(module, '-', '_') = %[6]s);`,
		id, pgdb.QuoteName(name), pgdb.QuoteText(e.sink.cfg.Node), pgdb.QuoteText(e.module), e.log.Position().Exported,
		pgdb.QuoteText(name))+pgdb.DescribeSQL(name)).ReadAll()
	if err != nil {
		return t, 0, err
	}
	n := len(results)
	if n < 2 || len(results[n-2].Rows) != 1 {
		return t, 0, errors.New("the database returned no cursor")
	}
	if other := results[n-2].Rows[0][1]; other != nil {
		// The module a-b and the table b of the module a have the same name here.
		return t, 0, fmt.Errorf("the table holds the rows of %s; deploy the module under another name", other)
	}
	cursor, err = strconv.ParseUint(string(results[n-2].Rows[0][0]), 10, 64)
	return pgdb.NewTable(name, results[n-1]), cursor, err
}

// writeBatch writes stored rows from the IDs [from, to) as the input of COPY.
func (e *exporter) writeBatch(ctx context.Context, w io.Writer, id uuid.UUID, from, to uint64) (batch, error) {
	b, buf, size := batch{next: to}, []byte(copyHeader), 0
	err := e.log.Read(ctx, from, to, func(first uint64, block rowset.Block) error {
		buf = appendRows(slices.Grow(buf, 4*len(block.Data)), e.sink.cfg.Node, id, first, block)
		n, err := w.Write(buf)
		buf, size, b.rows = buf[:0], size+n, b.rows+uint64(block.Len)
		if err != nil || size < e.batchBytes {
			return err
		}
		b.next = first + uint64(block.Len)
		return errBatchFull
	})
	if err != nil && !errors.Is(err, errBatchFull) {
		return batch{}, fmt.Errorf("read stored rows: %w", err)
	}
	b.skipped = b.next - from - b.rows
	_, err = w.Write(append(buf, copyTrailer...))
	return b, err
}

// terminateAbandoned ends this store's transactions that have outlived their client.
// No server-side timeout interrupts a COPY that waits for data, and a proxy may keep
// its connection open indefinitely.
func (e *exporter) terminateAbandoned(ctx context.Context, c *conn) error {
	return c.exec(ctx, fmt.Sprintf(`ROLLBACK; SELECT pg_terminate_backend(pid) FROM pg_stat_activity
		WHERE application_name = 'trivet %s' AND xact_start < now() - interval '%d ms'`,
		e.log.Position().ID, e.sink.cfg.timeout.Milliseconds()))
}
