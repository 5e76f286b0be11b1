package fsm

import "testing"

// historyOf returns the history of entries that are given as term, index and time.
func historyOf(entries ...[3]uint64) (h History) {
	var previous Position
	for _, e := range entries {
		pos := Position{Term: e[0], Index: e[1]}
		h.extend(previous, pos, int64(e[2]))
		previous = pos
	}
	return DecodeHistory(h.Encode())
}

func TestHistoryLacks(t *testing.T) {
	t.Parallel()
	type e = [3]uint64
	own := historyOf(e{2, 3, 100}, e{2, 10, 110}, e{3, 13, 200}, e{3, 15, 210})
	restored := func(h History) History {
		h.current.last = restoredAway
		return h
	}
	for name, tt := range map[string]struct {
		other History
		index uint64
		want  bool
	}{
		"the same":                     {own, 15, false},
		"further":                      {historyOf(e{2, 3, 100}, e{3, 13, 200}, e{3, 15, 0}, e{5, 20, 300}), 15, false},
		"term ended sooner":            {historyOf(e{2, 3, 100}, e{3, 13, 200}, e{4, 20, 300}), 15, true},
		"term is missing":              {historyOf(e{2, 3, 100}, e{2, 10, 0}, e{4, 20, 300}), 15, true},
		"before the difference":        {historyOf(e{2, 3, 100}, e{2, 10, 0}, e{4, 20, 300}), 10, false},
		"another leader of the term":   {historyOf(e{2, 3, 100}, e{3, 13, 250}, e{3, 30, 0}), 15, true},
		"restored meanwhile":           {restored(historyOf(e{2, 3, 100})), 15, false},
		"restored on the other branch": {restored(historyOf(e{2, 3, 100}, e{4, 13, 250})), 15, true},
		"starts later":                 {historyOf(e{4, 20, 300}), 15, false},
		"unknown":                      {History{}, 15, false},
	} {
		if got := tt.other.Lacks(own, tt.index); got != tt.want {
			t.Errorf("%s: Lacks() = %t, want %t", name, got, tt.want)
		}
	}
}

func TestHistoryOfASnapshotWithoutOne(t *testing.T) {
	t.Parallel()
	var late History
	late.extend(Position{Term: 2, Index: 8}, Position{Term: 2, Index: 9}, 109)
	if whole := historyOf([3]uint64{2, 3, 100}, [3]uint64{2, 9, 109}); whole.Lacks(late, 9) || late.Lacks(whole, 9) {
		t.Error("a server that has loaded a snapshot in the middle of a term takes its leader for another")
	}
}

func TestHistoryIsBounded(t *testing.T) {
	t.Parallel()
	var h History
	for i := range uint64(2 * maxReigns) {
		h.extend(Position{}, Position{Term: i + 1, Index: i + 1}, 1)
	}
	if got := len(h.Encode()); got != maxReigns {
		t.Errorf("the history has %d reigns, want %d", got, maxReigns)
	}
}
