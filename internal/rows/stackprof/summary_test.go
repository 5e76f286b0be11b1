package stackprof_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/rows/stackprof"
	_ "trivet/test/kit/strict"
)

func TestSummary(t *testing.T) {
	var p stackprof.Profile
	for _, s := range []stackprof.Sample{
		{Count: 5, Site: stackprof.Site{User: "main;app+0x10;price (app.py);price (app.py);PyNumber_Add;libc.so.6+0x20", Caller: "price (app.py)"}},
		{Count: 4, Site: stackprof.Site{User: "main;app+0x10;price (app.py);price (app.py)", Caller: "main"}},
		{Count: 3, Site: stackprof.Site{User: "[truncated];Shop\\write", Kernel: stackprof.FrameKernel, Caller: `Shop\write`}},
		{Count: 1, Site: stackprof.Site{User: stackprof.FrameNoStack}},
		{Count: 1},
		{Count: 1, Site: stackprof.Site{User: "main;[anonymous]", Kernel: "entry;fault", Caller: "main"}},
	} {
		if err := p.Add(s); err != nil {
			t.Fatal(err)
		}
	}
	if got, want := p.Quality(), (stackprof.Quality{Samples: 15, Unnamed: 10, UnnamedLeaf: 6, Truncated: 3, NoStack: 2}); got != want {
		t.Errorf("Quality = %#v, want %#v", got, want)
	}
	want := []stackprof.Function{
		{"libc.so.6+0x20", 5, 5, "price (app.py)"},
		{"price (app.py)", 4, 9, "main"},
		{"[kernel]", 3, 3, `Shop\write`},
		{"[no stack]", 2, 2, ""},
		{"fault_[k]", 1, 1, "main"},
	}
	if diff := cmp.Diff(want, p.Functions()); diff != "" {
		t.Errorf("Functions (-want +got):\n%s", diff)
	}
}
