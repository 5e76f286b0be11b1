package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"trivet/internal/runtime/panics"
)

const (
	// asideSuffix follows the name of a damaged database that has been replaced.
	asideSuffix = ".damaged"
	// damageNotice is how long the status reports damage. The gap remains afterwards.
	damageNotice = time.Hour
)

// replaceDamaged moves the damaged file aside, and starts a new one with its readable blocks. Their
// row IDs stay the same, so that an export neither repeats nor misses them. t.io must be held.
func (t *table) replaceDamaged() error {
	_ = t.closeDatabase() // a log that remains moves with the file
	if err := moveAside(t.path); err != nil {
		return err
	}
	var kept index
	if err := t.salvage(&kept); err != nil {
		t.logger.Error("failed to copy rows from the damaged row database", "err", err)
	}
	if kept.Rows == 0 {
		kept = t.index.withoutRows()
		kept.trim(kept.Next)
	}
	gaps, loss := t.lossOf(kept), "its rows are unreadable"
	if kept.ID != uuid.Nil {
		loss = fmt.Sprintf("%d of its %d rows are unreadable", t.index.Rows-min(kept.Rows, t.index.Rows), t.index.Rows)
	}
	t.reportDamage(loss + ", and the file is kept as " + filepath.Base(t.path) + asideSuffix)
	t.update(func() {
		t.index, t.size = kept, 0 // the next commit measures the file
		t.history.add(gaps...)
	})
	return nil
}

// reportDamage puts a loss into the log and the status.
func (t *table) reportDamage(loss string) {
	now := time.Now()
	err := fmt.Errorf("%s was found damaged at %s; %s; new rows are stored", t.path, now.UTC().Format(time.RFC3339), loss)
	t.logger.Error("row database is damaged", "err", err)
	t.update(func() { t.damage, t.damagedAt = err, now })
}

// lossOf returns the gap, if any, that is left if only the rows of kept remain. t.io must be held.
func (t *table) lossOf(kept index) []Gap {
	if kept.ID != uuid.Nil && kept.Rows >= t.index.Rows {
		return nil
	}
	now := time.Now()
	return []Gap{{Cause: CauseDamaged, From: now.Add(-t.store.opts.Age), To: now, Rows: t.index.Rows - kept.Rows}}
}

// salvage copies the readable blocks of the file that was moved aside to a new one, and leaves their index
// in kept. Without a readable state it copies none, because their columns are unknown. t.io must be held.
func (t *table) salvage(kept *index) (err error) {
	defer panics.RecoverTo(&err)
	damaged, err := openDatabase(t.path+asideSuffix, tolerantSQL)
	if err != nil {
		return err
	}
	defer damaged.Close()
	if err := t.load(damaged); err != nil {
		return err
	}
	if err := t.open(); err != nil {
		return err
	}
	x := t.index.withoutRows()
	for blocks := range damaged.readableBlocks(x.Next) {
		x.count(nil, blocks)
		// Each commit has the gap for the rest, in case it is the last.
		s := t.stateWith(x, t.lossOf(x))
		if err := t.db.commit(&s, nil, blocks); err != nil {
			return err
		}
		x, *kept = s.Index, s.Index
	}
	return nil
}

// moveAside renames a database with its log, which works on a full disk. It replaces an earlier damaged file.
func moveAside(path string) error {
	aside := path + asideSuffix
	if err := removeDatabase(aside); err != nil {
		return err
	}
	for _, suffix := range slices.Backward(databaseSuffixes) {
		if err := os.Rename(path+suffix, aside+suffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// hasDamagedFile reports whether a file of t may have been moved aside.
func (t *table) hasDamagedFile() bool {
	_, err := os.Stat(t.path + asideSuffix)
	return !errors.Is(err, fs.ErrNotExist)
}

// expireDamaged deletes the damaged files whose last rows have expired. The others have a size limit of
// their own, so that they evict no readable row. Beyond it the oldest go, but never the only one.
func (s *Store) expireDamaged() {
	files, _ := listFiles(s.dir) // the next round tries again
	files = slices.DeleteFunc(files, func(f fs.FileInfo) bool { return !strings.HasSuffix(f.Name(), fileSuffix+asideSuffix) })
	hasExpired, total := s.clock.expiry(s.opts.Age), int64(0)
	for i, f := range files {
		total += f.Size()
		isExcess := i > 0 && total > s.opts.Bytes
		if isExcess || hasExpired(f.ModTime().UnixNano()) {
			path := filepath.Join(s.dir, f.Name())
			s.opts.Logger.Warn("deleting a damaged row database that is beyond the retention limits", "path", path)
			_ = removeDatabase(path) // the next round tries again
		}
	}
}
