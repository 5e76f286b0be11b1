package store

import (
	"cmp"
	"errors"
	"fmt"
	"time"

	"trivet/internal/runtime/panics"
	"trivet/internal/sys/fsutil"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/rowset"
)

// countUnexported returns the number of stored rows that await export.
func (t *table) countUnexported() uint64 {
	if !t.isExported() {
		return 0
	}
	p := Log{t}.Position()
	return min(p.Unexported, p.Next-min(p.Next, max(p.First, p.Exported)))
}

// Purge deletes a module's rows. It returns their number and how many of them awaited
// export. A running module continues to record.
func (s *Store) Purge(module string) (rows, unexported uint64, err error) {
	t := s.table(module)
	if t == nil {
		return 0, 0, nil
	}
	t.flush()
	defer t.flush()
	t.io.Lock()
	defer t.io.Unlock()
	if t.closed {
		return 0, 0, errClosed
	}
	if rows, unexported, err = t.purge(); err != nil {
		return 0, 0, fmt.Errorf("purge rows of %s: %w", module, err)
	}
	t.update(func() { t.damagedAt = time.Time{} })
	return rows, unexported, nil
}

// purge discards all rows. t.io must be held.
func (t *table) purge() (rows, unexported uint64, err error) {
	defer panics.RecoverTo(&err)
	unexported = t.countUnexported()
	if rows, err = t.discard(); err == nil && unexported > 0 {
		t.logger.Warn("discarded rows that were not exported", "rows", unexported)
	}
	return rows, unexported, err
}

// An owner identifies one incarnation of a module. The zero value means unknown.
type owner struct {
	Lineage string `json:"lineage"`
	Epoch   uint64 `json:"epoch"`
	Created uint64 `json:"created"`
}

func ownerIn(desired *nodev1.DesiredModules, module string) owner {
	if m, ok := desired.GetModules()[rowset.ModuleOf(module)]; ok {
		return owner{Lineage: desired.GetLineage(), Epoch: desired.GetFence().GetRestoreEpoch(), Created: m.GetCreateRevision()}
	}
	return owner{}
}

// Reconcile deletes the rows of the modules that were deleted from the cluster, even
// if they have been created again. Rows from another lineage or restore epoch are left
// to expire: the empty state of servers that await a restore must not erase them.
// On a stalled disk, it fails and finishes in the background (see [fsutil.Save]).
func (s *Store) Reconcile(desired *nodev1.DesiredModules) error {
	s.mu.Lock()
	s.desired = desired
	s.mu.Unlock()
	return errors.Join(fsutil.Save(s.dir, func() error { return s.reconcileTables(desired) }), fsutil.AwaitSaved(s.dir))
}

func (s *Store) reconcileTables(desired *nodev1.DesiredModules) (err error) {
	for _, t := range s.allTables() {
		err = errors.Join(err, s.reconcileTable(t, desired))
	}
	return err
}

func (s *Store) reconcileTable(t *table, desired *nodev1.DesiredModules) error {
	t.mu.Lock()
	was := t.history.Owner
	unused := t.isUnusedLocked()
	t.mu.Unlock()
	if was.isNewerThan(desired) {
		return nil // from a lagging server
	}
	m, exists := desired.GetModules()[rowset.ModuleOf(t.module)]
	deleted := was.isDeleted(desired, t.module)
	if !exists {
		isEmpty := unused && !t.hasDamagedFile()
		if deleted || isEmpty {
			return s.remove(t)
		}
		return nil
	}
	if deleted {
		// The table stays, because the same bundle may still be running.
		if _, _, err := s.Purge(t.module); err != nil {
			return err
		}
	}
	t.update(func() {
		h := &t.history
		h.Owner = ownerIn(desired, t.module)
		if deleted {
			h.Gaps = nil
		}
		switch {
		case t.running || h.StopCause == "":
			// There is no outage to end.
		case deleted:
			h.StopCause = ""
		case !m.GetAssigned() && h.StopCause != CauseStopped:
			// An outage ends when the module is no longer meant to run.
			h.add(h.downtime())
			h.Alive, h.StopCause = time.Now(), CauseStopped
		}
	})
	return nil
}

// isUnusedLocked reports whether t has no columns, no rows and no error.
func (t *table) isUnusedLocked() bool {
	return t.columns == nil && t.stats.Err == nil && t.index.First == t.index.Next
}

// isNewerThan reports whether o was created after desired was read.
func (o owner) isNewerThan(desired *nodev1.DesiredModules) bool {
	fence := desired.GetFence()
	order := cmp.Or(cmp.Compare(o.Epoch, fence.GetRestoreEpoch()), cmp.Compare(o.Created, fence.GetRevision()))
	return o.Lineage == desired.GetLineage() && order > 0
}

// isDeleted reports whether desired shows that o, the owner of the named table, has been deleted. A new module
// may have its name by now. A state of another lineage or epoch shows nothing.
func (o owner) isDeleted(desired *nodev1.DesiredModules, name string) bool {
	sameHistory := o.Lineage == desired.GetLineage() && o.Epoch == desired.GetFence().GetRestoreEpoch()
	return o.Created != 0 && sameHistory && o.Created != desired.GetModules()[rowset.ModuleOf(name)].GetCreateRevision()
}

// remove deletes a table with its file.
func (s *Store) remove(t *table) error {
	t.io.Lock()
	rows, _, err := t.purge()
	removed := err == nil && s.forget(t)
	t.closed = removed
	t.io.Unlock()
	if err != nil {
		return fmt.Errorf("delete rows of %s: %w", t.module, err)
	}
	t.logger.Info("deleted the rows of a deleted module", "rows", rows)
	if !removed {
		return nil
	}
	return t.shutDown()
}

// forget removes t from the store, unless its module was created again while the disk stalled.
func (s *Store) forget(t *table) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	_, exists := s.desired.GetModules()[rowset.ModuleOf(t.module)]
	if !exists {
		delete(s.tables, t.module)
	}
	return !exists
}
