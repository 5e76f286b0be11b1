package fsm

import (
	"fmt"
	"testing"
)

func TestInterceptRemover(t *testing.T) {
	t.Parallel()
	const alice = "spiffe://c/client/alice"
	in := newInterpreter(t)
	check := func(want string, lines ...string) {
		t.Helper()
		for _, line := range lines {
			in.run(line)
		}
		if got := in.m.Root().InterceptRemover("a1:one"); got != want {
			t.Errorf("after %q: InterceptRemover() = %q, want %q", lines, got, want)
		}
	}
	const create = "create a1 one agent=web port=http"
	check("", "put-node n1", "report n1 default/web=web-1@app:http:80", "as "+alice, "arrive-client alice id=a1", create)
	check(alice, "remove a1 one")
	check("", create, "set a1:one remove")
	check(alice, create, "remove a1 one")

	for i := range maxRemovals {
		in.run(fmt.Sprintf("create a1 other%d agent=web port=http", i))
		in.run(fmt.Sprintf("remove a1 other%d", i))
	}
	check("")
	if n := in.m.Root().Len(TableRemovals); n != maxRemovals {
		t.Errorf("the table has %d rows, want %d", n, maxRemovals)
	}
}
