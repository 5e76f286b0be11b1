//go:build e2e

package cluster_test

import (
	"strings"
	"testing"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
)

// Clients with the same view share encoded snapshots, but only the owner sees a pod
// as intercepted.
func TestWatchSnapshotSharing(t *testing.T) {
	f := newFixture(t, 1, func(c *cluster.Config) { c.Admin = "127.0.0.1:0" })
	node := f.manager(0, pki.RoleNode, "node-1")
	f.arriveAgent(node)

	names := []string{"alice", "bob", "carol"}
	agents, pods := make(map[string]receiver[manager.AgentInfoSnapshot]), make(map[string]receiver[manager.AgentPodInfoSnapshot])
	sessions := make(map[string]*manager.SessionInfo)
	for _, name := range names {
		client := f.manager(0, pki.RoleClient, name)
		sessions[name] = f.arriveClient(client, name)
		a, err := client.WatchAgents(f.ctx, sessions[name])
		if got := receive(t, a, err).GetAgents(); len(got) != 1 {
			t.Errorf("%s: initial snapshot has %d agents, want 1", name, len(got))
		}
		p, err := client.WatchAgentPods(f.ctx, sessions[name])
		if got := receive(t, p, err).GetAgents(); len(got) != 1 || got[0].GetIntercepted() {
			t.Errorf("%s: initial pods = %v, want one, not intercepted", name, got)
		}
		agents[name], pods[name] = a, p
	}
	_, err := f.manager(0, pki.RoleClient, "alice").CreateIntercept(f.ctx, &manager.CreateInterceptRequest{
		Session: sessions["alice"], InterceptSpec: spec("one"),
	})
	must(t, err)
	if got := receive(t, pods["alice"], nil).GetAgents(); len(got) != 1 || !got[0].GetIntercepted() {
		t.Errorf("owner's pods = %v, want one, intercepted", got)
	}

	info := f.agentInfo()
	for port := range int32(5) {
		info.ApiPort = 9000 + port
		_, err := node.ArriveAsAgent(f.ctx, info)
		must(t, err)
		for _, name := range names {
			if got := receive(t, agents[name], nil).GetAgents(); len(got) != 1 || got[0].GetApiPort() != info.GetApiPort() {
				t.Errorf("%s: agents = %v, want port %d", name, got, info.GetApiPort())
			}
			got := receive(t, pods[name], nil).GetAgents()
			if len(got) != 1 || got[0].GetApiPort() != info.GetApiPort() || got[0].GetIntercepted() != (name == "alice") {
				t.Errorf("%s: pods = %v, want port %d", name, got, info.GetApiPort())
			}
		}
	}
	// Each of the 5 changes reuses the agent snapshot twice and the pod snapshot
	// once.
	_, body := get(t, "http://"+f.Servers[0].Server.AdminAddress()+"/metrics")
	if !strings.Contains(body, `trivet_watch_snapshots_total{outcome="shared"} 15`) {
		t.Errorf("want 15 shared snapshots, got:\n%s", grep(body, "watch_snapshots"))
	}
}

// grep returns the lines of a text that contain a word.
func grep(text, word string) string {
	var out []string
	for line := range strings.Lines(text) {
		if strings.Contains(line, word) {
			out = append(out, line)
		}
	}
	return strings.Join(out, "")
}
