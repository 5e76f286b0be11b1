package query

import (
	"context"

	"github.com/ncruces/go-sqlite3/vfs"
)

// Check reports whether the SQL engine works on this machine: it has to grow its memory,
// and to write and sort more rows than its cache holds. It needs no cluster.
func Check(ctx context.Context) (err error) {
	e := newExecution(ctx, nil, Limits{})
	defer func() {
		if v := recover(); v != nil {
			err = e.explainPanic(v)
		} else if err != nil {
			err = e.explain(err)
		}
	}()
	e.vfsName = registerTempVFS(e.limits.TempBytes)
	defer vfs.Unregister(e.vfsName)
	db, err := e.openDatabase(e.limits.MemoryBytes)
	if err != nil {
		return err
	}
	defer db.Close()
	return db.Exec(`PRAGMA cache_size = -64;
		CREATE TABLE t AS WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < 1000) SELECT randomblob(2000) AS b FROM r;
		SELECT b FROM t ORDER BY b`)
}
