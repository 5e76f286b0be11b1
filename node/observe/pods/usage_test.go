//go:build linux

package pods

import (
	"fmt"
	"os/exec"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/sys/cgroup"
	"trivet/rowset"
)

func TestListContainers(t *testing.T) {
	m := newModel(t, map[string]string{"app": "/pod/app.scope", "sandbox": "/pod/pause.scope", "ended": "/pod/ended.scope"})
	for i := range m.entries {
		if e := &m.entries[i]; e.Instance != "sandbox" {
			e.Container = e.Instance
		}
	}
	m.start(2, 1, "/")
	m.start(3, 1, "/pod/pause.scope")
	m.start(4, 2, "/pod/app.scope/init.scope")
	m.start(5, 3, "/pod/app.scope/worker")
	m.start(6, 3, "/pod/ended.scope")
	m.end(6, 3, 4)
	m.cgroups.settle(m.cgroups.unsettled, m.entries)
	got, _ := m.listContainers(5 * time.Second)
	if c := got[containerKey{instance: "app"}]; len(got) != 1 || c == nil || fmt.Sprint(c.pids) != "[4 5]" || c.cgroup != "app.scope" {
		t.Errorf("got %v with app = %+v, want only app, with processes 4 and 5 in app.scope", got, c)
	}
}

func TestUsageRow(t *testing.T) {
	before := cgroup.Usage{CPU: 10, CPUWait: cgroup.Unknown, Quotas: [2]cgroup.Quota{{Periods: 5, Throttled: 5}, {Periods: 9}}, OOMKills: 1, CPULimit: 100}
	after := cgroup.Usage{
		CPU: 30, CPUWait: 99, Quotas: [2]cgroup.Quota{{Periods: 55, Throttled: 7}, {Periods: 58, Throttled: 40}}, OOMKills: 2,
		CPULimit: 200, Memory: 7, MemoryLimit: cgroup.Unknown,
	}
	data := rowset.AppendNumber(appendCount(appendDisk(appendUsage(nil, 50, before, after), nil), 3), 4)
	data = (&container{usage: after}).appendStandstill(data, &container{usage: before})
	b := rowset.Block{Columns: UsageColumns(true), Len: 1, Data: append(data, host.values...)}
	if err := b.Validate(); err != nil {
		t.Fatal(err)
	}
	var got string
	for row := range b.Rows() {
		for i, v := range row[1:] {
			if v.Valid {
				got += fmt.Sprint(b.Columns[1+i].Name, "=", v.Number, " ")
			}
		}
	}
	if want := "duration=50 cpu=20 periods=49 throttled_periods=40 cpu_limit=200 memory=7 oom_kills=1 tcp_sockets=3 unaccepted=4 "; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if wasReset(before, after) || !wasReset(after, before) {
		t.Error("only falling totals are a reset")
	}
}

func TestUnmeteredRowSaysStopped(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "sleep", "60")
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // the context kills it
	c := container{owner: *host, pids: []int{cmd.Process.Pid}, unaccepted: 22}
	check := func(want uint64) {
		t.Helper()
		b := rowset.Block{Columns: UsageColumns(true)}
		c.appendUnmetered(&b)
		if err := b.Validate(); err != nil || b.Len != 1 {
			t.Fatalf("got %d rows and %v, want one", b.Len, err)
		}
		for row := range b.Rows() {
			if got := row[b.Columns.Index("stopped")]; !got.Valid || got.Number != want {
				t.Errorf("stopped = %+v, want %d", got, want)
			}
		}
	}
	check(0)
	if err := cmd.Process.Signal(unix.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	if err := unix.Waitid(unix.P_PID, cmd.Process.Pid, new(unix.Siginfo), unix.WSTOPPED, nil); err != nil {
		t.Fatal(err)
	}
	check(1)
}
