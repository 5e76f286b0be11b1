//go:build linux

package pods

import (
	"fmt"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"trivet/node/observe/pods/tasks"
	"trivet/node/workload/containerd"
	_ "trivet/test/kit/strict"
)

// A model is an index whose events come from the test. Times are in seconds.
type model struct {
	*index
	t       *testing.T
	ids     map[string]uint64
	groups  map[uint64]tasks.Cgroup
	entries []containerd.Entry
}

// newModel takes the cgroup paths of containers by name.
func newModel(t *testing.T, containers map[string]string) *model {
	m := &model{t: t, ids: map[string]uint64{"/": 1}, groups: map[uint64]tasks.Cgroup{1: {}}}
	m.index = newIndex(func(id uint64) (tasks.Cgroup, bool) { g, ok := m.groups[id]; return g, ok }, true, false)
	for name, suffix := range containers {
		m.entries = append(m.entries, containerd.Entry{Names: containerd.Names{Pod: name}, Instance: name, Cgroups: []string{suffix}})
	}
	return m
}

// mkdir returns the ID of a cgroup. Those named "user" are delegated.
func (m *model) mkdir(name string) uint64 {
	if m.ids[name] == 0 {
		parent := m.mkdir(path.Dir(name))
		m.ids[name] = uint64(len(m.ids) + 1)
		m.groups[m.ids[name]] = tasks.Cgroup{Parent: parent, Name: path.Base(name), Delegated: path.Base(name) == "user"}
	}
	return m.ids[name]
}

func (m *model) describe(kind tasks.Kind, pid uint32, start, at time.Duration, cgroup string) tasks.Event {
	return tasks.Event{
		Kind: kind, TID: pid, PID: pid, LocalTID: pid, Unified: m.mkdir(cgroup),
		Time: at * time.Second, Start: start * time.Second, ProcessStart: start * time.Second,
	}
}

func (m *model) start(pid uint32, at time.Duration, cgroup string) {
	m.apply(m.describe(tasks.Started, pid, at, at, cgroup))
}

func (m *model) end(pid uint32, start, at time.Duration) {
	m.apply(m.describe(tasks.Ended, pid, start, at, "/"))
}

// expect checks the pod of a row: "" is the host, "!" is foreign and "?" is unknown.
func (m *model) expect(cgroup uint64, pid uint32, at time.Duration, want string) {
	m.t.Helper()
	m.cgroups.settle(m.cgroups.unsettled, m.entries)
	o := m.find(cgroup, pid, period{at*time.Second - readLag, at * time.Second})
	got := o.names.Pod
	if o.outside {
		got += "!"
	}
	if o.gap != gapNone {
		got += "?"
	}
	if got != want {
		m.t.Errorf("pod of cgroup %d, process %d at second %d = %q, want %q", cgroup, pid, at, got, want)
	}
}

func TestCgroupPaths(t *testing.T) {
	node := "/docker/" + strings.Repeat("0f", 32)
	for cgroup, want := range map[string]string{
		"/":                       "",
		"/pods":                   "",
		"/pods/a":                 "a",
		"/pods/a/init.scope/deep": "a",
		"/pods/a/pods/b":          "a",
		"/user/pods/b":            "",
		"/other/a":                "",
		"/pods/ab":                "",
		"/shared":                 "?",
		node + "/pods/b":          "b",
		node + "/system":          "",
		"/crio-" + strings.Repeat("1e", 32) + ".scope/container": "?",
	} {
		t.Run(cgroup, func(t *testing.T) {
			m := newModel(t, map[string]string{"a": "/pods/a", "b": "/pods/b", "c": "/shared", "d": "/shared"})
			m.start(1, 1, node+"/init")
			m.start(7, 1, cgroup)
			m.expect(0, 7, 2, want)
			m.expect(m.mkdir(cgroup), 0, 2, want)
		})
	}
}

func TestCgroupV1(t *testing.T) {
	m := newModel(t, map[string]string{"a": "/a"})
	e := m.describe(tasks.Started, 7, 1, 1, "/")
	e.Legacy = m.mkdir("/a")
	m.groups[e.Legacy] = tasks.Cgroup{Parent: 1, Name: "a", Legacy: true}
	m.apply(e)
	m.expect(e.Unified, 7, 2, "a")
	if !m.lacksUnified() {
		t.Error("a module with only a cgroup column would get no warning")
	}
}

func TestUnlistedInitBelongsToHost(t *testing.T) {
	m := newModel(t, nil)
	m.expect(0, 1, 2, "")
	m.expect(0, 7, 2, "?")
}

func TestReusedPID(t *testing.T) {
	m := newModel(t, map[string]string{"a": "/a", "b": "/b"})
	m.start(7, 10, "/a")
	m.start(7, 20, "/b")
	m.end(7, 10, 21) // reported late
	m.expect(0, 7, 4, "?")
	m.expect(0, 7, 9, "a") // the process started during a poll
	m.expect(0, 7, 14, "a")
	m.expect(0, 7, 19, "?")
	m.expect(0, 7, 22, "?") // the row may have waited since second 19
	m.expect(m.mkdir("/b"), 7, 22, "b")
	m.expect(0, 7, 30, "b")
	if m.tasks[7].end != 0 {
		t.Error("the end of the first process was applied to the second")
	}
	m.end(7, 20, 40)
	m.expect(0, 7, 41, "b")
	foreign := m.describe(tasks.Started, 7, 50, 50, "/a")
	foreign.LocalTID = 0
	m.apply(foreign)
	m.expect(0, 7, 49, "!")
	m.expect(0, 7, 51, "!")
}

func TestSharedKernel(t *testing.T) {
	m := newModel(t, map[string]string{"a": "/node/a"})
	m.nested = true
	m.start(7, 1, "/node/system")
	m.start(8, 1, "/engine") // as under docker exec
	m.apply(m.describe(tasks.Placed, 8, 1, 2, "/node/a"))
	m.start(9, 1, "/")
	m.end(20, 1, 3) // never listed
	m.expect(m.mkdir("/node/system"), 7, 10, "")
	m.expect(m.mkdir("/node/a"), 0, 10, "a")
	m.expect(m.mkdir("/laptop"), 0, 10, "!")
	for _, pid := range []uint32{0, 1, 20, 21} {
		m.expect(0, pid, 10, "!")
	}
	m.expect(m.mkdir("/node/system"), 21, 10, "!")
	m.start(20, 4, "/node/system")
	m.expect(0, 20, 5, "!?") // either of the two processes
	m.expect(0, 20, 20, "")

	for want, cfg := range map[string]Config{"a system": {}, "a": {WorkloadsOnly: true}} {
		var names []string
		for g := range m.listGroups(cfg.owns, time.Minute) {
			names = append(names, g.Name)
		}
		slices.Sort(names)
		if got := strings.Join(names, " "); got != want {
			t.Errorf("own cgroups with %+v = %s, want %s", cfg, got, want)
		}
	}
}

func TestThreadsMoveWithTheirProcess(t *testing.T) {
	m := newModel(t, map[string]string{"a": "/a", "b": "/b"})
	m.start(7, 10, "/")
	thread := m.describe(tasks.Started, 7, 10, 11, "/")
	thread.TID, thread.Start = 8, thread.Time
	m.apply(thread)
	m.apply(m.describe(tasks.Placed, 7, 10, 20, "/a"))
	m.apply(m.describe(tasks.Placed, 7, 10, 30, "/b"))
	for at, want := range map[time.Duration]string{19: "", 21: "a", 31: "?", 40: "b"} {
		m.expect(0, 8, at, want)
	}
}

func TestIndexIsBounded(t *testing.T) {
	m := newModel(t, map[string]string{"a": "/a", "b": "/b"})
	m.nested = true
	m.start(2, 1, "/a")
	m.start(3, 1, "/b")
	m.expect(0, 3, 1, "b")
	m.end(3, 1, 2)
	for i := range 2 * minSweep {
		m.apply(m.describe(tasks.Placed, 2, 1, 2, fmt.Sprint("/a/", i)))
	}
	for i := range uint32(maxEnded) {
		m.start(10+i, 3, "/")
		m.end(10+i, 3, 4)
	}
	if m.cgroups.needsSweep() {
		m.sweepGroups()
	}
	if got, want := fmt.Sprint(len(m.tasks), len(m.cgroups.byID), len(m.cgroups.containers)), fmt.Sprint(maxEnded+1, maxMoves+3, 1); got != want {
		t.Errorf("tasks, cgroups and containers = %s, want %s", got, want)
	}
	m.expect(0, 2, 3, "a")
	m.expect(0, 3, 1, "!?")
	m.expect(0, 4, 9, "!") // a process of another node on the same kernel
}

func TestDeepCgroupIsSearchedOnce(t *testing.T) {
	m := newModel(t, map[string]string{"a": "/pods/a"})
	deep := "/pods/a" + strings.Repeat("/d", 1000)
	m.mkdir(deep)
	delete(m.groups, m.mkdir("/pods/a/d"))
	lookups, describe := 0, m.cgroups.describe
	m.cgroups.describe = func(id uint64) (tasks.Cgroup, bool) {
		lookups++
		return describe(id)
	}
	for pid := range uint32(100) {
		m.start(2+pid, 1, deep)
	}
	if lookups > tasks.MaxDepth {
		t.Errorf("100 processes caused %d lookups", lookups)
	}
	m.expect(0, 2, 2, "?")
}
