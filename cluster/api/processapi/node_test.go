//go:build linux

package processapi

import (
	"strconv"
	"testing"

	"trivet/cluster/catalog"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestProcessesAreBoundedPerIdentity(t *testing.T) {
	pod := new(commandv1.Pod)
	for i := range maxPerIdentity / maxPerContainer {
		pod.Containers = append(pod.Containers, &commandv1.Container{Id: "containerd://" + strconv.Itoa(i)})
	}
	s, pods, many := New(Config{}), []catalog.Placement{{Pod: pod}}, make([]*deployer.Process, maxPerContainer)
	open := func(name, identity string) (*node, func()) {
		n := newNode(name, func(string) bool { return true })
		return n, s.register(streamKey{name, identity}, n)
	}
	// flood reports as many processes as a container may have, for each one.
	flood := func(when string, n *node, want int) {
		t.Helper()
		n.pendingQueries(pods)
		got := 0
		for _, c := range n.containers {
			n.recordResponse(&deployer.ProcessInfo{Container: c.info, ProcList: many})
			got += len(c.processes)
		}
		if got != want {
			t.Errorf("%s: kept %d processes, want %d", when, got, want)
		}
	}
	first, _ := open("a", "eve")
	second, closeSecond := open("b", "eve")
	other, _ := open("c", "bob")
	flood("the first node", first, maxPerIdentity)
	flood("the first node again", first, maxPerIdentity)
	flood("a second node of that identity", second, 0)
	flood("another identity", other, maxPerIdentity)
	first.pendingQueries(nil)
	flood("after the containers of the first have ended", second, maxPerIdentity)
	closeSecond()
	flood("after the stream of the second has ended", first, maxPerIdentity)
}
