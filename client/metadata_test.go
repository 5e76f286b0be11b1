package client

import (
	"strings"
	"testing"
)

func TestWriterHeader(t *testing.T) {
	t.Parallel()
	w := newWriter()
	check := func(number uint64, want string) {
		t.Helper()
		if got := w.header(number); got != w.id+want {
			t.Errorf("header(%d) = %s, want <id>%s", number, got, want)
		}
	}
	one, end1 := w.begin()
	check(one, "/1/1")
	two, end2 := w.begin()
	three, end3 := w.begin()
	check(two, "/2/1")
	end2()
	check(three, "/3/1")
	end1()
	check(three, "/3/3")
	end3()
	four, end4 := w.begin()
	defer end4()
	check(four, "/4/4")
	if other := newWriter(); other.id == w.id || strings.Contains(w.id, "/") {
		t.Errorf("writer IDs = %q and %q, want distinct IDs without a slash", other.id, w.id)
	}
}
