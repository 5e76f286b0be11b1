//go:build e2e

package contract

import (
	"regexp"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/pki"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

var uuid = regexp.MustCompile(`^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}$`)

// clientRejected returns a case in which mutate makes ArriveAsClient fail with
// text.
func clientRejected(text string, mutate func(*manager.ClientInfo)) func(*fixture) {
	return func(f *fixture) {
		info := f.clientInfo("alice")
		mutate(info)
		_, err := f.client.ArriveAsClient(f.ctx, info)
		f.wantStatus(err, codes.InvalidArgument, "%s", text)
	}
}

// agentRejected returns a case in which mutate makes ArriveAsAgent fail with text.
func agentRejected(text string, mutate func(*manager.AgentInfo)) func(*fixture) {
	return func(f *fixture) {
		for _, info := range []*manager.AgentInfo{f.legacyAgent("web", 0), f.modernAgent("web", 0)} {
			mutate(info)
			_, err := f.node.ArriveAsAgent(f.ctx, info)
			f.wantStatus(err, codes.InvalidArgument, "%s", text)
		}
	}
}

var arrivalCases = []testCase{
	{"client requires a name", clientRejected("name must not be empty", func(c *manager.ClientInfo) { *c = manager.ClientInfo{} })},
	{
		"client requires an install ID",
		clientRejected("install ID must not be empty", func(c *manager.ClientInfo) { c.InstallId, c.Product, c.Version = "", "", "" }),
	},
	{"client requires a product", clientRejected("product must not be empty", func(c *manager.ClientInfo) { c.Product, c.Version = "", "" })},
	{"client requires a version", clientRejected("version must not be empty", func(c *manager.ClientInfo) { c.Version = "" })},
	{"client version too old", clientRejected("client version must be at least 2.6.0", func(c *manager.ClientInfo) { c.Version = "v2.5.9" })},
	{"client's version must be semantic", func(f *fixture) {
		for _, v := range []string{"two", "2", "2.x.0", "2.30.0.1"} {
			info := f.clientInfo("alice")
			info.Version = v
			_, err := f.client.ArriveAsClient(f.ctx, info)
			f.wantCode(err, codes.InvalidArgument)
		}
	}},
	{"client's version may start with v and have a pre-release", func(f *fixture) {
		for _, v := range []string{"v2.6.0", "2.21.0-rc.1", "v2.20.2-64-gebb90267b"} {
			info := f.clientInfo("alice")
			info.Version = v
			_, err := f.client.ArriveAsClient(f.ctx, info)
			f.must(err)
		}
	}},
	{"client requires no namespace", func(f *fixture) {
		info := f.clientInfo("alice")
		info.Namespace = ""
		_, err := f.client.ArriveAsClient(f.ctx, info)
		f.must(err)
	}},
	{"client gets a random ID and its install ID back", func(f *fixture) {
		a, b := f.arrive(), f.arrive()
		if !uuid.MatchString(a.GetSessionId()) || a.GetSessionId() == b.GetSessionId() {
			f.Errorf("session IDs = %q, %q; want distinct UUIDs", a.GetSessionId(), b.GetSessionId())
		}
		if a.InstallId == nil || a.GetInstallId() != "install-"+f.user("alice") {
			f.Errorf("unexpected install ID %q", a.GetInstallId())
		}
		if a.GetManagerInstallId() == "" || a.GetManagerInstallId() != b.GetManagerInstallId() {
			f.Errorf("manager install IDs = %q, %q; want equal and non-empty", a.GetManagerInstallId(), b.GetManagerInstallId())
		}
	}},
	{"agent requires a name", agentRejected("name must not be empty", func(a *manager.AgentInfo) { proto.Reset(a) })},
	{"agent requires a namespace", agentRejected("namespace must not be empty", func(a *manager.AgentInfo) { a.Namespace, a.Product, a.Version = "", "", "" })},
	{"agent requires a product", agentRejected("product must not be empty", func(a *manager.AgentInfo) { a.Product, a.Version = "", "" })},
	{"agent requires a version", agentRejected("version must not be empty", func(a *manager.AgentInfo) { a.Version, a.Mechanisms = "", nil })},
	{"agent requires a mechanism", func(f *fixture) {
		info := f.legacyAgent("web", 0)
		info.Mechanisms = nil
		_, err := f.node.ArriveAsAgent(f.ctx, info)
		f.wantCode(err, codes.InvalidArgument)
	}},
	{"agent's mechanism requires a name", agentRejected("mechanism 2: name must not be empty", func(a *manager.AgentInfo) {
		a.Mechanisms = append(a.Mechanisms, new(manager.AgentInfo_Mechanism))
	})},
	{"agent's mechanism requires a product", agentRejected("mechanism 1: product must not be empty", func(a *manager.AgentInfo) {
		a.Mechanisms[0].Product, a.Mechanisms[0].Version = "", ""
	})},
	{
		"agent's mechanism requires a version",
		agentRejected("mechanism 1: version must not be empty", func(a *manager.AgentInfo) { a.Mechanisms[0].Version = "" }),
	},
	{"agent requires neither address nor port", func(f *fixture) {
		info := f.legacyAgent("web", 0)
		info.PodIp, info.ApiPort = "", 0
		f.arriveAgent(info)
	}},
	{"legacy agent gets a new random ID on each arrival", func(f *fixture) {
		a := f.arriveAgent(f.legacyAgent("web", 0))
		if rest, ok := strings.CutPrefix(a.GetSessionId(), "agent:"); !ok || !uuid.MatchString(rest) {
			f.Errorf("session ID = %q, want agent:<UUID>", a.GetSessionId())
		}
		if a.InstallId != nil {
			f.Errorf("unexpected install ID %q", a.GetInstallId())
		}
		_, err := f.node.Depart(f.ctx, a)
		f.must(err)
		if b := f.arriveAgent(f.legacyAgent("web", 0)); b.GetSessionId() == a.GetSessionId() {
			f.Errorf("session ID %q was reused after Depart", b.GetSessionId())
		}
	}},
	{"modern agent ID derives from the pod UID", func(f *fixture) {
		if a := f.arriveAgent(f.modernAgent("web", 0)); a.GetSessionId() != "agent:"+podUID(f.ns, "web", 0) || a.InstallId != nil {
			f.Errorf("session = %v, want agent:<pod UID> and no install ID", a)
		}
	}},
	{"repeated agent arrival returns the same session", func(f *fixture) {
		info := f.modernAgent("web", 0)
		a := f.arriveAgent(info)
		if b := f.arriveAgent(info); b.GetSessionId() != a.GetSessionId() || b.GetSessionId() == "" {
			f.Errorf("session ID = %q, want %q", b.GetSessionId(), a.GetSessionId())
		}
	}},
	{"agent certificate is restricted to its workload", func(f *fixture) {
		info := f.modernAgent("web", 0)
		name := strings.Join([]string{f.ns, "deployment", "web", info.GetPodUid()}, "/")
		m := managersvc.NewManagerClient(f.suite.conn(f, f.server, pki.RoleAgent, name))
		_, err := m.ArriveAsAgent(f.ctx, info)
		f.must(err)
		_, err = m.ArriveAsAgent(f.ctx, f.modernAgent("db", 0))
		f.wantCode(err, codes.PermissionDenied)
	}},
	{"session is visible on every server", func(f *fixture) {
		sess := f.arrive()
		for server := range 3 {
			_, err := f.clientAt(server, f.user("alice")).Remain(f.ctx, &manager.RemainRequest{Session: sess})
			f.must(err)
		}
	}},
}
