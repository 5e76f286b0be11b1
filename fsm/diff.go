package fsm

import (
	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// Diff returns the events that turn one state into another, ordered by table and
// key. A nil root is the empty state. A row that was deleted and recreated yields a
// single Put.
func Diff(from, to *Root) []Event {
	if from == nil {
		from = newRoot()
	}
	if to == nil {
		to = newRoot()
	}
	d := differ{revision: to.revision}
	for t := range to.allTables {
		t.diff(&d, from.findTable(t.id()))
	}
	d.meta(from.meta, to.meta)
	return d.events
}

type differ struct {
	revision uint64
	events   []Event
}

func (t *table[R]) diff(d *differ, earlier anyTable) {
	if t.kind.silent {
		return
	}
	from, to := earlier.(*table[R]), t
	if from.rows == to.rows {
		return // unchanged tables share their trees
	}
	a, b := from.rows.Iter(), to.rows.Iter()
	moreA, moreB := a.First(), b.First()
	// Both tables are sorted by key. A key that only a has was deleted, and one that only b has
	// was added.
	for moreA || moreB {
		switch {
		case !moreB || (moreA && a.Key() < b.Key()):
			d.events = append(d.events, Event{
				Revision: d.revision, Table: to.kind.id, Key: a.Key(), Op: Delete,
				Old: rowMessage(a.Value()),
			})
			moreA = a.Next()
		case !moreA || b.Key() < a.Key():
			diffPut(d, to, b.Key(), nil, b.Value())
			moreB = b.Next()
		default:
			// Roots share their unchanged rows, except across a restore.
			if a.Value() != b.Value() && a.Value().sum != b.Value().sum {
				diffPut(d, to, b.Key(), a.Value(), b.Value())
			}
			moreA, moreB = a.Next(), b.Next()
		}
	}
}

func diffPut[R any](d *differ, t *table[R], key string, old, s *stored) {
	_, modified := t.kind.revisions(s.row.(R))
	d.events = append(d.events, Event{
		Revision: modified, Table: t.kind.id, Key: key, Op: Put,
		Old: rowMessage(old), New: rowMessage(s),
	})
}

// meta compares the meta rows, ignoring the constantly changing times.
func (d *differ) meta(from, to *commandv1.MetaRow) {
	stable := func(m *commandv1.MetaRow) *commandv1.MetaRow {
		m = edit(m)
		m.Time, m.SteadyTime, m.ClockOffset = 0, 0, 0
		return m
	}
	if a, b := stable(from), stable(to); !proto.Equal(a, b) {
		e := Event{Revision: d.revision, Table: TableMeta, Key: metaKey, Op: Put, New: to}
		if from.GetClusterId() != "" {
			e.Old = from
		}
		d.events = append(d.events, e)
	}
}
