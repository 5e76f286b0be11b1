//go:build e2e

package chaos

import (
	"strings"
	"testing"
	"time"
)

func atSecond(second int64) time.Time { return time.Unix(second, 0) }

func TestJudgeKeys(t *testing.T) {
	// The snapshot is taken between the seconds 3 and 4.
	var writes []write
	for key, second := range []int64{1, 5, 7, 9} {
		writes = append(writes, write{key: string(rune('a' + key)), called: atSecond(second), acked: atSecond(second + 1)})
	}
	for _, tt := range []struct {
		name, keys          string
		happened, fromEmpty bool
		ok                  bool
	}{
		{name: "not restored", keys: "a b c d undone", ok: true},
		{name: "not restored, but a write is gone", keys: "a c d undone"},
		{name: "not restored, unlike another server", keys: "a b c d undone", happened: true},
		{name: "restored", keys: "a revived", ok: true},
		{name: "restored before the last writes", keys: "a c d revived", ok: true},
		{name: "a write after the restore is gone", keys: "a c revived"},
		{name: "a write before the snapshot is gone", keys: "d revived"},
		{name: "both states", keys: "a revived undone"},
		{name: "neither state", keys: "a"},
		{name: "new servers", keys: "d", fromEmpty: true, ok: true},
		{name: "new servers with a part", keys: "a d", fromEmpty: true},
	} {
		keys := map[string]bool{}
		for key := range strings.FieldsSeq(tt.keys) {
			keys[key] = true
		}
		back := &rollback{saving: atSecond(3), saved: atSecond(4), revived: "revived", undone: "undone", happened: tt.happened, fromEmpty: tt.fromEmpty}
		if err := judgeKeys(keys, writes, back); (err == nil) != tt.ok {
			t.Errorf("%s: got %v, want success: %t", tt.name, err, tt.ok)
		}
	}
}

func TestFindOutage(t *testing.T) {
	writes := []write{{acked: atSecond(1)}, {acked: atSecond(10)}, {acked: atSecond(14)}, {acked: atSecond(15)}}
	for _, tt := range []struct{ from, to, want int64 }{{2, 16, 8}, {9, 16, 4}, {9, 30, 15}, {2, 5, 3}} {
		if got := findOutage(writes, atSecond(tt.from), atSecond(tt.to)); got != time.Duration(tt.want)*time.Second {
			t.Errorf("%+v: got %s", tt, got)
		}
	}
}
