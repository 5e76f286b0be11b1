//go:build linux

package engine

import (
	"testing"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestCommonCommandVersion(t *testing.T) {
	const next = fsm.CommandVersion + 1 // the version that the servers are upgraded to
	m := fsm.New(fsm.Options{})
	server := func(index uint64, id string, version uint32) {
		t.Helper()
		if _, err := m.Apply(fsm.Position{Index: index, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{{
			Version: 1, Op: &commandv1.Command_PutServer{PutServer: &commandv1.PutServer{
				Server: &commandv1.ServerRow{Id: id, Name: id, BootId: "b", CommandVersion: version},
			}},
		}}}); err != nil {
			t.Fatal(err)
		}
	}
	members := map[string]uint32{"s1": next, "s2": 0}
	e := &Engine{cfg: Config{Machine: m, Replica: idOnly{}, BootID: "b", Members: func() map[string]uint32 { return members }}}
	check := func(when string, want uint32, refused bool) {
		t.Helper()
		if got, err := e.selectVersion(firstVersion, next); err != nil || got != want {
			t.Errorf("%s: an old operation got version %d, %v; want %d", when, got, err, want)
		}
		_, err := e.selectVersion(next, next)
		if refused != (errs.Code(err) == codes.FailedPrecondition) {
			t.Errorf("%s: a new operation: %v", when, err)
		}
	}
	check("unreported member", 1, true)
	members["s2"] = next
	check("no rows, all reported", next, false)
	members["s2"] = 0
	server(1, "s1", next)
	check("member without a row", 1, true)
	server(2, "s2", 1)
	check("a member is older", 1, true)
	server(3, "s2", next)
	check("all upgraded", next, false)
	server(4, "gone", 1)
	check("removed older server", next, false)
}

type idOnly struct{ Replica }

func (idOnly) ID() string { return "s1" }
