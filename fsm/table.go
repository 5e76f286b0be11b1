package fsm

import (
	"encoding/binary"
	"iter"
	"slices"
	"strconv"
	"strings"

	"github.com/tidwall/btree"
	"google.golang.org/protobuf/proto"
)

// Table identifies a table. The values appear in snapshots and digests and must
// never change or be reused.
type Table uint8

// The tables. TableDedupe, TableRemovals, TableRemovedNodes and TableParts produce no events,
// and TableMeta has one row.
const (
	TableSessions Table = iota + 1
	TableIntercepts
	TableNodes
	TableWorkloads
	TableIdentities
	TableTokens
	TableDedupe
	TableConfig
	TableServers
	TableMeta
	TableKeys
	TablePolicies
	TableRemovals
	TableBundles
	TableModules
	TableInstances
	TableRollouts
	TablePreflights
	TableRemovedNodes
	TableQuestions
	TableParts
)

var tableNames = [...]string{
	"", "sessions", "intercepts", "nodes", "workloads", "identities", "tokens", "dedupe", "config",
	"servers", "meta", "keys", "policies", "removals", "bundles", "modules", "instances", "rollouts",
	"preflights", "removed nodes", "questions", "parts",
}

// String returns the table's name, plural and lower case.
func (t Table) String() string {
	if t == 0 || int(t) >= len(tableNames) {
		return "table " + strconv.Itoa(int(t))
	}
	return tableNames[t]
}

// maxIndexes is the largest number of secondary indexes a table has.
const maxIndexes = 3

// kind is the fixed description of one table.
type kind[R any] struct {
	id Table
	// tag separates the digests of tables that share an id.
	tag byte
	// newRow returns an empty row to decode into. It is nil if rows are not messages.
	newRow func() R
	key    func(R) string
	// encode appends the row's canonical form.
	encode func(*encoder, R)
	// stamp sets the revisions of an unpublished row, and revisions reads them.
	stamp     func(row R, create, modify uint64)
	revisions func(R) (create, modify uint64)
	// index has one function per secondary index, which emits a row's key prefixes.
	index []func(row R, emit func(prefix string))
	// silent suppresses events.
	silent bool
}

// stored caches a row's hash so that replacing or deleting the row need not encode
// it again. It is not generic, because every package that imports fsm would compile
// a B-tree for each type of row.
type stored struct {
	row  any // an R in a table[R]
	sum  sum
	size int // bytes of the canonical form
}

// A table holds rows in key order, with their secondary indexes. Only the working
// copy is mutable.
type table[R any] struct {
	kind    *kind[R]
	rows    *btree.Map[string, *stored]
	indexes [maxIndexes]*btree.Map[string, string]

	// dirty and dirtyIndex track changes since the last publish.
	dirty      bool
	dirtyIndex [maxIndexes]bool
}

func newTable[R any](k *kind[R]) table[R] {
	t := table[R]{kind: k, rows: btree.NewMap[string, *stored](0)}
	for i := range k.index {
		t.indexes[i] = btree.NewMap[string, string](0)
	}
	return t
}

func (t *table[R]) id() Table { return t.kind.id }

func (t *table[R]) len() int { return t.rows.Len() }

func (t *table[R]) get(key string) (R, bool) {
	s, ok := t.rows.Get(key)
	if !ok {
		var none R
		return none, false
	}
	return s.row.(R), true
}

// set stores row under key and updates the digest and indexes. It returns the new
// element and the replaced one, if any.
func (t *table[R]) set(e *encoder, total *sum, key string, row R) (s, old *stored) {
	el := e.element(t.kind.tag, key, func() { t.kind.encode(e, row) })
	s = &stored{row: row, sum: el.sum, size: el.size}
	old, _ = t.rows.Set(key, s)
	t.dirty = true
	total.add(s.sum)
	if old != nil {
		total.sub(old.sum)
	}
	t.reindex(key, old, s)
	return s, old
}

// remove deletes the row under key. It returns nil if there is none.
func (t *table[R]) remove(total *sum, key string) *stored {
	old, ok := t.rows.Delete(key)
	if !ok {
		return nil
	}
	t.dirty = true
	total.sub(old.sum)
	t.reindex(key, old, nil)
	return old
}

func (t *table[R]) reindex(key string, old, s *stored) {
	for i, prefixes := range t.kind.index {
		var before, after []string
		if old != nil {
			prefixes(old.row.(R), func(prefix string) { before = append(before, prefix) })
		}
		if s != nil {
			prefixes(s.row.(R), func(prefix string) { after = append(after, prefix) })
		}
		if slices.Equal(before, after) {
			continue
		}
		t.dirtyIndex[i] = true
		for _, prefix := range before {
			t.indexes[i].Delete(prefix + key)
		}
		for _, prefix := range after {
			t.indexes[i].Set(prefix+key, key)
		}
	}
}

// publish returns an immutable view of the table. It shares unchanged trees with
// prev, so that Diff can skip them by comparing pointers.
func (t *table[R]) publish(prev *table[R]) table[R] {
	pub := table[R]{kind: t.kind, rows: prev.rows, indexes: prev.indexes}
	if t.dirty {
		pub.rows = t.rows.Copy()
		t.dirty = false
	}
	for i := range t.kind.index {
		if t.dirtyIndex[i] {
			pub.indexes[i] = t.indexes[i].Copy()
			t.dirtyIndex[i] = false
		}
	}
	return pub
}

// fork turns the copy of a published table into a working table that shares its nodes.
func (t *table[R]) fork() {
	t.rows = forkTree(*t.rows)
	for i := range t.kind.index {
		t.indexes[i] = forkTree(*t.indexes[i])
	}
}

// forkTree takes a published tree by value, because Copy writes to its receiver.
func forkTree[V any](tree btree.Map[string, V]) *btree.Map[string, V] { return tree.Copy() }

// all yields the rows in key order.
func (t *table[R]) all(yield func(R) bool) {
	t.rows.Scan(func(_ string, s *stored) bool { return yield(s.row.(R)) })
}

// ascend yields the rows whose keys are at least pivot, in key order.
func (t *table[R]) ascend(pivot string, yield func(R) bool) {
	t.rows.Ascend(pivot, func(_ string, s *stored) bool { return yield(s.row.(R)) })
}

// byIndex yields the rows under prefix in index i, in key order.
func (t *table[R]) byIndex(i int, prefix string) iter.Seq[R] {
	return func(yield func(R) bool) {
		t.indexes[i].Ascend(prefix, func(at, key string) bool {
			if !strings.HasPrefix(at, prefix) {
				return false
			}
			s, ok := t.rows.Get(key)
			return !ok || yield(s.row.(R))
		})
	}
}

// keyPart prefixes s with its length so that composite keys are unambiguous.
func keyPart(s string) string {
	return strconv.Itoa(len(s)) + ":" + s
}

// bigEndian encodes n as a key part that sorts numerically.
func bigEndian(n uint64) string {
	var b [8]byte
	binary.BigEndian.PutUint64(b[:], n)
	return string(b[:])
}

// rowMessage returns the row as a message, or nil if s is nil.
func rowMessage(s *stored) proto.Message {
	if s == nil {
		return nil
	}
	m, _ := s.row.(proto.Message)
	return m
}
