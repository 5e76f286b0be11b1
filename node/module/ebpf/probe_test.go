package ebpf

import (
	_ "embed"
	"errors"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/modules"
	"trivet/node/module/row"
	"trivet/node/module/symbols"
)

func needRoot(t *testing.T) {
	t.Helper()
	if os.Getuid() != 0 {
		t.Skip("loading BPF programs needs root")
	}
}

// watch runs a module of ours while do does something, and returns its rows. All events
// have to be accounted for.
func watch(t *testing.T, name string, do func()) (rows []map[string]any) {
	t.Helper()
	needRoot(t)
	b, err := modules.Bundle(name)
	if err != nil {
		t.Fatal(err)
	}
	p, err := NewLoader().Load(b)
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := p.Close(); err != nil {
			t.Error(err)
		}
	}()
	if err := p.Attach(); err != nil {
		t.Fatal(err)
	}
	do()
	if err := p.Detach(); err != nil {
		t.Fatal(err)
	}
	layout := row.NewLayout(b.Manifest)
	layout.Symbols = symbols.New()
	p.Events.SetDeadline(time.Unix(1, 0)) // what is there
	for {
		r, err := p.Events.Read()
		if errors.Is(err, os.ErrDeadlineExceeded) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		if len(r.RawSample) != layout.Size {
			t.Fatalf("an event has %d bytes, a row %d", len(r.RawSample), layout.Size)
		}
		named := make(map[string]any)
		for i, v := range layout.Values(r.RawSample, row.Now()) {
			named[b.Manifest.Columns[i].Name] = v
		}
		rows = append(rows, named)
	}
	if counts, err := p.Counts(); err != nil || counts.Produced != uint64(len(rows)) || counts.Dropped != 0 {
		t.Errorf("%d events came, counted %+v, %v", len(rows), counts, err)
	}
	return rows
}

// find returns the one row with a value, without its times, which have to be sensible.
func find(t *testing.T, rows []map[string]any, column string, value any) map[string]any {
	t.Helper()
	for _, r := range rows {
		if r[column] != value {
			continue
		}
		if when := r["when"].(time.Time); time.Since(when).Abs() > time.Minute {
			t.Errorf("it was %s", when)
		}
		if took, ok := r["took"].(time.Duration); ok && (took <= 0 || took > time.Minute) {
			t.Errorf("it took %s", took)
		}
		delete(r, "when")
		delete(r, "took")
		return r
	}
	t.Fatalf("no row has %s %v", column, value)
	return nil
}

// TestExecutions: a program that is started comes as a row.
func TestExecutions(t *testing.T) {
	cmd := exec.Command("/bin/true", "some", "thing")
	rows := watch(t, "exec-snoop", func() {
		if err := cmd.Run(); err != nil {
			t.Fatal(err)
		}
	})
	pid := uint64(cmd.Process.Pid)
	if diff := cmp.Diff(map[string]any{
		"pid": pid, "parent": uint64(os.Getpid()), "user": uint64(0), "command": "true", "path": "/bin/true", "arguments": "/bin/true some thing",
	}, find(t, rows, "pid", pid)); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// TestConnections: one that is answered and one that is refused.
func TestConnections(t *testing.T) {
	for _, host := range []string{"127.0.0.1", "::1"} {
		ln, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
		if err != nil {
			t.Fatal(err)
		}
		to := ln.Addr().(*net.TCPAddr).AddrPort()
		var from netip.AddrPort
		rows := watch(t, "tcp-connect", func() {
			conn, err := net.Dial("tcp", to.String())
			if err != nil {
				t.Fatal(err)
			}
			from = conn.LocalAddr().(*net.TCPAddr).AddrPort()
			if err := errors.Join(conn.Close(), ln.Close()); err != nil {
				t.Fatal(err)
			}
			if _, err := net.Dial("tcp", to.String()); err == nil {
				t.Fatal("nobody listens, and answers")
			}
		})
		want := map[string]any{
			"pid": uint64(os.Getpid()), "from": from.Addr(), "to": to.Addr(), "fromPort": uint64(from.Port()), "toPort": uint64(to.Port()), "ok": true,
		}
		same := cmp.Comparer(func(a, b netip.Addr) bool { return a == b })
		got := find(t, rows, "fromPort", want["fromPort"])
		delete(got, "command") // that of a thread
		if diff := cmp.Diff(want, got, same); diff != "" {
			t.Errorf("(-want +got):\n%s", diff)
		}
		rows = slices.DeleteFunc(rows, func(r map[string]any) bool { return r["ok"] == true })
		if got := find(t, rows, "toPort", want["toPort"]); got["to"] != to.Addr() || got["fromPort"] == uint64(0) {
			t.Errorf("refused: %v", got)
		}
	}
}

// busyUntil keeps a CPU busy in a function that has a name.
//
//go:noinline
func busyUntil(end time.Time) (n int) {
	for time.Now().Before(end) {
		n++
	}
	return n
}

// TestProfile: who is busy is seen, by name.
func TestProfile(t *testing.T) {
	rows := watch(t, "cpu-profile", func() { busyUntil(time.Now().Add(500 * time.Millisecond)) })
	mine, inKernel := 0, 0
	for _, r := range rows {
		if r["pid"] == uint64(os.Getpid()) && strings.Contains(r["user"].(string), ";trivet/node/module/ebpf.busyUntil") {
			mine++
		}
		if k := r["kernel"].(string); k != "" && !strings.Contains(k, "0x") {
			inKernel++
		}
	}
	if mine == 0 {
		t.Errorf("of %d samples none is of the test: %v", len(rows), rows[:min(5, len(rows))])
	}
	t.Logf("%d samples, %d of the test, %d in the kernel", len(rows), mine, inKernel)
}

//go:embed testdata/bad.o
var bad []byte

// with makes a module of programs in bad.o.
func with(programs ...modbundle.Program) *modbundle.Bundle {
	return &modbundle.Bundle{
		Manifest: &modbundle.Manifest{Name: "bad", Events: "events", Programs: programs, Privileged: true},
		Objects:  map[string][]byte{modbundle.AnyArchitecture: bad},
	}
}

// TestRefusals: each has its class and names the program, and leaves nothing in the kernel.
func TestRefusals(t *testing.T) {
	needRoot(t)
	l := NewLoader()
	for _, c := range []struct {
		program modbundle.Program
		want    string
		says    string
	}{
		{modbundle.Program{Name: "reads_nothing", Attach: modbundle.RawTracepoint, Target: "sched_process_exec"}, ReasonRejected, "invalid mem access"},
		{modbundle.Program{Name: "reads_beyond", Attach: modbundle.RawTracepoint, Target: "sched_process_exec"}, ReasonRejected, "invalid access to map value"},
		{modbundle.Program{Name: "has_no_end", Attach: modbundle.RawTracepoint, Target: "sched_process_exec"}, ReasonTooComplex, "large"},
		{modbundle.Program{Name: "reads_a_field_that_is_not_there", Attach: modbundle.BTFTracepoint, Target: "sched_process_exec"}, ReasonField, ""},
		{modbundle.Program{Name: "fine", Attach: modbundle.Tracepoint, Target: "sched/sched_process_lunch"}, ReasonTarget, "sched_process_lunch"},
		{modbundle.Program{Name: "fine", Attach: modbundle.RawTracepoint, Target: "sched_process_lunch"}, ReasonTarget, ""},
		{modbundle.Program{Name: "fine", Attach: modbundle.BTFTracepoint, Target: "sched_process_lunch"}, ReasonTarget, "sched_process_lunch"},
		{modbundle.Program{Name: "fine", Attach: modbundle.Uprobe, Target: "main.Nothing", Binary: "/bin/true"}, ReasonTarget, "Nothing"},
		{modbundle.Program{Name: "fine", Attach: modbundle.Uprobe, Target: "main", Binary: "/bin/lunch"}, ReasonTarget, "lunch"},
		{modbundle.Program{Name: "fine", Attach: modbundle.XDP, Target: "lunch0"}, ReasonTarget, "lunch0"},
		{modbundle.Program{Name: "missing", Attach: modbundle.Tracepoint, Target: "sched/sched_process_exec"}, ReasonDamaged, "missing"},
	} {
		t.Run(c.program.Name+" at "+c.program.Target, func(t *testing.T) {
			p, err := l.Load(with(c.program))
			if err == nil {
				err = p.Attach()
				if err2 := p.Close(); err2 != nil {
					t.Error(err2)
				}
			}
			if p := errs.From(err).Meta[metaProgram]; errs.Reason(err) != c.want || !strings.Contains(err.Error(), c.says) || p != "" && p != c.program.Name {
				t.Errorf("%v\nwant %q, with %q", err, c.want, c.says)
			}
			if len(err.Error()) > 4000 {
				t.Errorf("people get %d bytes to read", len(err.Error()))
			}
		})
	}
}
