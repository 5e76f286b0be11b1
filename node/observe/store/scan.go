package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/google/uuid"

	"trivet/rowset"
)

// A reader keeps the writer waiting for at most pageBlocks blocks or about pageBytes
// of compressed data.
const pageBlocks, pageBytes = 1024, 256 << 10

// A Range selects rows. A zero bound is open.
type Range struct {
	// Since and Until are inclusive bounds of the time column.
	Since, Until time.Time
	// FirstRow and EndRow are results of [Store.Bounds].
	FirstRow, EndRow uint64
	// Namespace lets a scan skip the blocks that have only the rows of other namespaces.
	Namespace string
	// IDs, unless it is nil, lets a scan skip the blocks that have none of these rows. It is sorted.
	IDs []uint64
}

// hasIDsIn reports whether r.IDs admits the block b.
func (r Range) hasIDsIn(b storedBlock) bool {
	next, _ := slices.BinarySearch(r.IDs, b.first)
	return r.IDs == nil || (next < len(r.IDs) && r.IDs[next] < b.first+b.count)
}

// bounds returns the range in Unix nanoseconds. Unlike UnixNano, Sub saturates.
func (r Range) bounds() (since, until int64) {
	epoch := time.Unix(0, 0)
	since, until = int64(r.Since.Sub(epoch)), int64(r.Until.Sub(epoch))
	if r.Until.IsZero() {
		until = math.MaxInt64
	}
	return since, until
}

// Schemas returns the columns of each version of a module that has stored rows, and
// of its latest version, oldest first. It returns nil for an unknown module.
func (s *Store) Schemas(module string) (schemas []rowset.Columns, err error) {
	t := s.table(module)
	if t == nil {
		return nil, nil
	}
	x, err := t.sync()
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.columns != nil {
		x.add(rowset.Block{Columns: t.columns}) // in case it could not be saved
	}
	for _, v := range x.Versions {
		schemas = append(schemas, v.Columns)
	}
	return schemas, err
}

// Bounds writes the queued rows and returns the IDs of the stored rows: from first
// up to, but not including, end.
func (s *Store) Bounds(module string) (first, end uint64, err error) {
	t := s.table(module)
	if t == nil {
		return 0, 0, nil
	}
	x, err := t.sync()
	return x.First, x.Next, err
}

// sync writes the queued rows and returns the resulting index. It fails only if the
// database has never been readable.
func (t *table) sync() (index, error) {
	t.flush()
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.index.ID == uuid.Nil {
		return index{}, t.stats.Err
	}
	return t.index, nil
}

// Scan visits the blocks that were appended before the call and overlap r, oldest
// first. They may include rows outside r, and their data is valid only during the
// call to visit. A slow visit delays neither writes nor retention.
func (s *Store) Scan(ctx context.Context, module string, r Range, visit func(firstRow uint64, b rowset.Block) error) error {
	t := s.table(module)
	if t == nil {
		return nil
	}
	x, err := t.sync()
	if err != nil {
		return err
	}
	// A scan of the latest minutes must not take longer because the store holds a whole day.
	if since, _ := r.bounds(); r.FirstRow == 0 && since > 0 {
		err = t.access(func() (err error) {
			r.FirstRow, err = t.db.findFirst(since)
			return err
		})
		if err != nil || r.FirstRow == 0 {
			return err
		}
	}
	return t.read(ctx, r.FirstRow, min(x.Next, cmp.Or(r.EndRow, x.Next)), r, visit)
}

// read visits the remaining blocks with row IDs in [from, to) that overlap r.
func (t *table) read(ctx context.Context, from, to uint64, r Range, visit func(first uint64, b rowset.Block) error) error {
	var data []byte
	for from < to {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		page, x, err := t.readPage(from, r)
		if err != nil || len(page) == 0 {
			return err
		}
		// On a full disk, expired blocks cannot be deleted.
		hasExpired := t.expiry()
		for _, b := range page {
			from = max(from, b.first) + 1 // b.count may be damaged
			if b.first >= to || hasExpired(b.written) || !r.hasIDsIn(b) {
				continue
			}
			data, err = t.visitBlock(b, &x, data, visit)
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// visitBlock unpacks b and visits it, or deletes it if it is damaged. It returns buf, or its replacement,
// for the next call.
func (t *table) visitBlock(b storedBlock, x *index, buf []byte, visit func(first uint64, b rowset.Block) error) ([]byte, error) {
	data, err := t.store.codec.unpack(b, buf)
	if errors.Is(err, errChecksum) {
		return data, t.deleteDamaged(b, err)
	}
	if err != nil {
		return data, fmt.Errorf("%s: %w", t.path, unknownLayout(err))
	}
	return data, visit(b.first, rowset.Block{Columns: x.columnsAt(b.first), Len: int(b.count), Data: data})
}

func (t *table) readPage(from uint64, r Range) (page []storedBlock, x index, err error) {
	err = t.access(func() error {
		size := 0
		page, x = nil, t.index
		return t.db.readBlocks(from, &r, func(b storedBlock) bool {
			page, size = append(page, b), size+len(b.data)
			return len(page) < pageBlocks && size < pageBytes
		})
	})
	return page, x, err
}

// deleteDamaged replaces an unreadable block with a gap.
func (t *table) deleteDamaged(b storedBlock, cause error) error {
	return t.access(func() error {
		current, err := t.db.readBlock(b.first)
		if err != nil || current.first != b.first { // another reader has already deleted it
			return err
		}
		t.reportDamage(fmt.Sprintf("a block of %d rows is lost (%v)", b.count, cause))
		return t.commit(t.index, edit{removed: []storedBlock{b}, gaps: []Gap{b.gap(CauseDamaged)}})
	})
}
