package store

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"os"
	"slices"

	"github.com/ncruces/go-sqlite3"

	"trivet/internal/format"
)

// Exclusive locking avoids the memory-mapped index of the write-ahead log, which
// would raise SIGBUS on a full disk. The log stays near 1 MiB.
const setupSQL = `
PRAGMA locking_mode = EXCLUSIVE;
%s;
PRAGMA cache_size = -256;
PRAGMA cell_size_check = ON;
PRAGMA secure_delete = FAST;
PRAGMA wal_autocheckpoint = 256;
PRAGMA journal_size_limit = 2097152`

// One of these settings completes setupSQL.
const (
	normalSQL  = "PRAGMA synchronous = NORMAL"
	durableSQL = "PRAGMA synchronous = FULL"
	// tolerantSQL only reads, and accepts a file that is shorter than its header says.
	tolerantSQL = "PRAGMA writable_schema = ON; PRAGMA query_only = ON"
)

// fileVersion is the format version of a database, which it records as its user_version. 0 stands for 1.
const fileVersion = 1

const createSQL = `
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = WAL;
BEGIN;
CREATE TABLE state (id INTEGER PRIMARY KEY, document TEXT NOT NULL);
CREATE TABLE blocks (
	first INTEGER PRIMARY KEY, count INTEGER NOT NULL,
	earliest INTEGER NOT NULL, latest INTEGER NOT NULL, written INTEGER NOT NULL,
	checksum INTEGER NOT NULL, namespace TEXT NOT NULL, data BLOB NOT NULL
);
CREATE INDEX blocks_by_namespace ON blocks (namespace);
CREATE INDEX blocks_by_time ON blocks (latest);
COMMIT`

// A database is the file of one module. It is not safe for concurrent use.
type database struct{ *sqlite3.Conn }

// state is the document in the state table. It is committed with every change.
type state struct {
	Index   index   `json:"index"`
	History history `json:"history"`
}

func openDatabase(path, settings string) (*database, error) {
	conn, err := sqlite3.OpenFlags(path, sqlite3.OPEN_READWRITE|sqlite3.OPEN_CREATE)
	if err != nil {
		return nil, err
	}
	db := &database{conn}
	if err := db.setUp(settings); err != nil {
		if log, statErr := os.Stat(path + "-wal"); statErr == nil && log.Size() > 0 {
			// Closing would move the log into a file that may have been refused.
			_, _ = db.Config(sqlite3.DBCONFIG_NO_CKPT_ON_CLOSE, true) // fails only for an unknown option
		}
		return nil, errors.Join(err, db.Close())
	}
	return db, nil
}

// setUp does not write to an existing database, which stays readable on a full disk.
func (db *database) setUp(settings string) error {
	if err := db.Exec(fmt.Sprintf(setupSQL, settings)); err != nil {
		return err
	}
	found, err := db.queryInt("PRAGMA user_version")
	if err := cmp.Or(err, format.Check("the file", int(found), fileVersion)); err != nil {
		return err
	}
	switch tables, err := db.queryInt("SELECT count(*) FROM sqlite_schema"); {
	case err != nil:
		return err
	case tables == 0:
		return db.Exec(createSQL)
	}
	return db.selectBlocks(true, "false", "", nil) // finds a missing column before anything is written
}

// databaseSuffixes turn the path of a database into those of its logs and of itself.
var databaseSuffixes = []string{"-wal", "-journal", ""}

// removeDatabase removes the log first, so that a new database never finds an old one.
func removeDatabase(path string) error {
	for _, suffix := range databaseSuffixes {
		if err := os.Remove(path + suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// isDamaged reports whether err shows that the file is corrupt, which includes a duplicate row ID. A file
// with other tables, columns or members is not: another build can read its rows.
func isDamaged(err error) bool {
	return errors.Is(err, sqlite3.CORRUPT) || errors.Is(err, sqlite3.NOTADB) || errors.Is(err, sqlite3.CONSTRAINT_PRIMARYKEY)
}

func unknownLayout(cause error) error {
	return fmt.Errorf("the file has a layout that this build does not know, and is left as it is: %w", cause)
}

// withStatement prepares sql for the duration of use.
func (db *database) withStatement(sql string, use func(*sqlite3.Stmt) error) error {
	stmt, _, err := db.Prepare(sql)
	if errors.Is(err, sqlite3.ERROR) {
		return unknownLayout(err) // the statements are fixed
	}
	if err != nil {
		return err
	}
	defer stmt.Close()
	if err := use(stmt); err != nil {
		return err
	}
	return stmt.Err()
}

func (db *database) queryInt(sql string) (n int64, err error) {
	err = db.withStatement(sql, func(stmt *sqlite3.Stmt) error {
		if stmt.Step() {
			n = stmt.ColumnInt64(0)
		}
		return nil
	})
	return n, err
}

// size returns the size of the file in bytes, without its log.
func (db *database) size() (int64, error) {
	return db.queryInt("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
}

// readState returns nil for a new database.
func (db *database) readState() (s *state, err error) {
	err = db.withStatement("SELECT document FROM state", func(stmt *sqlite3.Stmt) error {
		if !stmt.Step() {
			return nil
		}
		document := stmt.ColumnRawText(0)
		if !json.Valid(document) {
			return fmt.Errorf("%w: the state is not JSON", sqlite3.CORRUPT)
		}
		decoder := json.NewDecoder(bytes.NewReader(document))
		decoder.DisallowUnknownFields() // the next commit would drop them
		if err := decoder.Decode(&s); err != nil {
			return unknownLayout(err)
		}
		return nil
	})
	return s, err
}

// These statements name their columns, so that they keep any that a later build has added.
const (
	insertSQL = `INSERT INTO blocks (first, count, earliest, latest, written, checksum, namespace, data)
		VALUES (?, ?, ?, ?, ?, ?, CAST(? AS TEXT), ?)`
	saveStateSQL = "INSERT INTO state (id, document) VALUES (1, CAST(? AS TEXT)) ON CONFLICT DO UPDATE SET document = excluded.document"
)

// commit atomically replaces blocks and saves s, whose index it trims to the blocks that remain.
func (db *database) commit(s *state, removed, added []storedBlock) (err error) {
	defer func() {
		if err != nil {
			_ = db.Exec("ROLLBACK") // fails if SQLite has already rolled back
		}
	}()
	if err := db.Exec("BEGIN IMMEDIATE"); err != nil {
		return err
	}
	for _, b := range removed {
		if err := db.exec("DELETE FROM blocks WHERE first = ?", []int64{int64(b.first)}); err != nil {
			return err
		}
	}
	for _, b := range added {
		numbers := []int64{int64(b.first), int64(b.count), b.earliest, b.latest, b.written, int64(b.checksum)}
		if err := db.exec(insertSQL, numbers, []byte(b.namespace), b.data); err != nil {
			return err
		}
	}
	first, err := db.queryInt("SELECT min(first) FROM blocks") // 0 if there are none
	if err != nil {
		return err
	}
	s.Index.trim(min(cmp.Or(uint64(first), s.Index.Next), s.Index.Next))
	document, err := json.Marshal(s)
	if err != nil {
		return err
	}
	if err := db.exec(saveStateSQL, nil, document); err != nil {
		return err
	}
	return db.Exec("COMMIT")
}

// exec runs a statement whose parameters are the numbers followed by the blobs.
func (db *database) exec(sql string, numbers []int64, blobs ...[]byte) error {
	return db.withStatement(sql, func(stmt *sqlite3.Stmt) error {
		for i, n := range numbers {
			if err := stmt.BindInt64(i+1, n); err != nil {
				return err
			}
		}
		for i, blob := range blobs {
			if err := stmt.BindBlob(len(numbers)+i+1, blob); err != nil {
				return err
			}
		}
		return stmt.Exec()
	})
}

// readBlock returns the block that starts at a row ID, with its data, or else the next one.
func (db *database) readBlock(first uint64) (found storedBlock, err error) {
	err = db.readBlocks(first, new(Range), func(b storedBlock) bool {
		found = b
		return false
	})
	return found, err
}

// readableBlocks yields, in order and a few at a time, the intact blocks that a damaged database has before
// the row ID end. After an error it resumes with the next block.
func (db *database) readableBlocks(end uint64) iter.Seq[[]storedBlock] {
	return func(yield func([]storedBlock) bool) {
		for firsts := db.listBlocks(); len(firsts) > 0; {
			var page []storedBlock
			from, size := firsts[0], 0
			_ = db.readBlocks(from, new(Range), func(b storedBlock) bool {
				if b.first >= from && b.first < end && b.checksum == b.computeChecksum() {
					page, size, from = append(page, b), size+len(b.data), b.first+1
				}
				return len(page) < pageBlocks && size < trimBytes
			})
			if len(page) > 0 && !yield(page) {
				return
			}
			next, _ := slices.BinarySearch(firsts, from)
			firsts = firsts[max(next, 1):]
		}
	}
}

// listBlocks returns the first row IDs of the blocks of a damaged database, sorted. The table and each
// index list them all, but only up to their first damaged page.
func (db *database) listBlocks() (firsts []uint64) {
	for _, source := range []string{"NOT INDEXED", "INDEXED BY blocks_by_time", "INDEXED BY blocks_by_namespace"} {
		_ = db.withStatement("SELECT first FROM blocks "+source, func(stmt *sqlite3.Stmt) error {
			for stmt.Step() {
				firsts = append(firsts, uint64(stmt.ColumnInt64(0)))
			}
			return nil
		})
	}
	slices.Sort(firsts)
	return slices.Compact(firsts)
}

// countRows returns the number of rows in the blocks that start in [from, to).
func (db *database) countRows(from, to uint64) (uint64, error) {
	n, err := db.queryInt(fmt.Sprintf("SELECT sum(count) FROM blocks WHERE first >= %d AND first < %d", from, to))
	return uint64(n), err
}

// readBlocks visits the blocks from a row ID on until visit returns false. If load is nil, it loads no
// data. Otherwise it visits only the blocks that may have rows in that range, and loads theirs.
func (db *database) readBlocks(from uint64, load *Range, visit func(storedBlock) bool) error {
	where := fmt.Sprint("first >= ", from)
	if load == nil {
		return db.selectBlocks(false, where, "", visit)
	}
	since, until := load.bounds()
	// The plus sign keeps SQLite from using the index of namespaces, and then sorting the blocks.
	where += fmt.Sprintf(" AND latest >= %d AND earliest <= %d AND (?1 = '' OR +namespace IN (?1, '%s'))", since, until, mixed)
	return db.selectBlocks(true, where, load.Namespace, visit)
}

// findFirst returns the first row ID of the first block that has a row from a time on, or 0 if there is none.
func (db *database) findFirst(since int64) (uint64, error) {
	first, err := db.queryInt(fmt.Sprint("SELECT min(first) FROM blocks INDEXED BY blocks_by_time WHERE latest >= ", since))
	return uint64(first), err
}

// readNamespace is like readBlocks for all blocks of one namespace. It loads no data.
func (db *database) readNamespace(namespace string, visit func(storedBlock) bool) error {
	return db.selectBlocks(false, "namespace = ?1", namespace, visit)
}

// selectSQL takes the condition for loading a block's data, and the one for selecting the block.
const selectSQL = `
SELECT first, count, earliest, latest, written, checksum, length(data), CASE WHEN %t THEN data END, namespace
FROM blocks WHERE %s ORDER BY first`

// selectBlocks visits the blocks that match where until visit returns false. The condition may
// refer to namespace as ?1.
func (db *database) selectBlocks(withData bool, where, namespace string, visit func(storedBlock) bool) error {
	return db.withStatement(fmt.Sprintf(selectSQL, withData, where), func(stmt *sqlite3.Stmt) error {
		if stmt.BindCount() > 0 {
			if err := stmt.BindText(1, namespace); err != nil {
				return err
			}
		}
		for more := true; more && stmt.Step(); {
			more = visit(storedBlock{
				first: uint64(stmt.ColumnInt64(0)), count: uint64(stmt.ColumnInt64(1)),
				earliest: stmt.ColumnInt64(2), latest: stmt.ColumnInt64(3), written: stmt.ColumnInt64(4),
				checksum: uint32(stmt.ColumnInt64(5)), size: stmt.ColumnInt64(6), data: stmt.ColumnBlob(7, nil),
				namespace: stmt.ColumnText(8),
			})
		}
		return nil
	})
}
