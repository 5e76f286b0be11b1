package recent

import (
	"testing"

	_ "trivet/test/kit/strict"
)

func TestKeyInUseOutlastsFlood(t *testing.T) {
	const used, unused, rounds = 0, 1, 10
	var m Map[int]
	m.Put(unused, 1)
	for i := range uint64(rounds * generationSize) {
		if i%generationSize == 0 {
			m.Put(used, m.Get(used)+1)
		}
		m.Put(2+i, 1)
	}
	if m.Get(used) != rounds || m.Get(unused) != 0 {
		t.Errorf("the used key has %d and the unused one %d, want %d and 0", m.Get(used), m.Get(unused), rounds)
	}
	if size := len(m.current) + len(m.previous); size > 2*generationSize {
		t.Errorf("the map has %d keys", size)
	}
}
