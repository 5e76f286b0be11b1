//go:build e2e

package contract

import (
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/proto/telepresence/manager"
)

// pair is a fixture with an agent session and a connected client session.
type pair struct {
	*fixture
	info        *manager.AgentInfo
	agent, sess *manager.SessionInfo
}

func (f *fixture) newPair(info *manager.AgentInfo) *pair {
	f.Helper()
	p := &pair{fixture: f, info: info, agent: f.arriveAgent(info), sess: f.arrive()}
	f.watchDial(f.client, p.sess)
	return p
}

// watchOwn watches the client's intercepts. The returned function waits for the
// given states and returns the first intercept, if any.
func (f *pair) watchOwn() func(want string) *manager.InterceptInfo {
	f.Helper()
	watch, err := f.client.WatchIntercepts(f.ctx, f.sess)
	f.must(err)
	return func(want string) *manager.InterceptInfo {
		f.Helper()
		m := recvUntil(f.fixture, watch, want, hasStates(want))
		if len(m.GetIntercepts()) == 0 {
			return nil
		}
		return m.GetIntercepts()[0]
	}
}

// withPair runs a case once with a legacy agent and once with a modern agent.
func withPair(run func(*pair)) func(*fixture) {
	return forEachAgentVersion(func(f *fixture, agent func(string, int) *manager.AgentInfo) { run(f.newPair(agent("", 0))) })
}

var dispositionCases = []testCase{
	{"new intercept is WAITING", withPair(func(f *pair) {
		created := f.create(f.sess, f.spec("one", f.info.GetName()))
		if created.GetDisposition() != manager.InterceptDispositionType_WAITING || created.GetMessage() != "Waiting for Agent approval" ||
			created.GetId() != f.sess.GetSessionId()+":one" || created.GetClientSession().GetSessionId() != f.sess.GetSessionId() ||
			!created.GetModifiedAt().IsValid() {
			f.Errorf("unexpected new intercept: %v", created)
		}
	})},
	{"inconsistent agents yield NO_AGENT", func(f *fixture) {
		a, b := f.modernAgent("web", 0), f.modernAgent("web", 1)
		b.Version = "2.30.1"
		f.arriveSidecar(a)
		f.arriveSidecar(b)
		created := f.create(f.arrive(), f.spec("one", "web"))
		if created.GetDisposition() != manager.InterceptDispositionType_NO_AGENT || created.GetMessage() != `Agents for "web" are not consistent` {
			f.Errorf("unexpected disposition %s, message %q", created.GetDisposition(), created.GetMessage())
		}
	}},
	{"the agents of nodes may differ in version", func(f *fixture) {
		a, b := f.modernAgent("web", 0), f.modernAgent("web", 1)
		b.Version = "2.30.1"
		f.arriveAgent(a)
		f.arriveAgent(b)
		wantEqual(f, manager.InterceptDispositionType_WAITING, f.create(f.arrive(), f.spec("one", "web")).GetDisposition())
	}},
	{"mechanism order does not affect consistency", func(f *fixture) {
		a, b := f.modernAgent("web", 0), f.modernAgent("web", 1)
		http := &manager.AgentInfo_Mechanism{Name: "http", Product: "telepresence", Version: "1"}
		a.Mechanisms, b.Mechanisms = append(a.Mechanisms, http), append([]*manager.AgentInfo_Mechanism{http}, b.Mechanisms...)
		f.arriveSidecar(a)
		f.arriveSidecar(b)
		if created := f.create(f.arrive(), f.spec("one", "web")); created.GetDisposition() != manager.InterceptDispositionType_WAITING {
			f.Errorf("unexpected disposition %s, message %q", created.GetDisposition(), created.GetMessage())
		}
	}},
	{"unsupported mechanism yields NO_MECHANISM", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.Mechanism = "grpc"
		created := f.create(f.sess, spec)
		if created.GetDisposition() != manager.InterceptDispositionType_NO_MECHANISM ||
			created.GetMessage() != `Agents for "`+f.info.GetName()+`" do not have mechanism "grpc"` {
			f.Errorf("unexpected disposition %s, message %q", created.GetDisposition(), created.GetMessage())
		}
	})},
	{"approval yields ACTIVE and copies the review fields", withPair(func(f *pair) {
		waitState := f.watchOwn()
		created := f.create(f.sess, f.spec("one", f.info.GetName()))
		_, err := f.node.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{
			Session: f.agent, Id: created.GetId(), Disposition: manager.InterceptDispositionType_ACTIVE, Message: "here", PodIp: "10.9.9.9",
			SftpPort: 2222, FtpPort: 2121, MountPoint: "/tel_app_mounts/app", MechanismArgsDesc: "all TCP connections",
			Headers: map[string]string{"a": "b"}, Metadata: map[string]string{"c": "d"}, Environment: map[string]string{"E": "f"},
			Mounts: map[string]int32{"/data": 2},
		})
		f.must(err)
		got := waitState("one=ACTIVE")
		want := &manager.InterceptInfo{
			Id: created.GetId(), Spec: created.GetSpec(), Disposition: manager.InterceptDispositionType_ACTIVE, ClientSession: created.GetClientSession(),
			Message: "here", PodIp: "10.9.9.9", SftpPort: 2222, FtpPort: 2121, MountPoint: "/tel_app_mounts/app",
			MechanismArgsDesc: "all TCP connections", Headers: map[string]string{"a": "b"}, Metadata: map[string]string{"c": "d"},
			Environment: map[string]string{"E": "f"}, Mounts: map[string]int32{"/data": 2}, PodName: f.info.GetPodName(), ApiPort: f.info.GetApiPort(),
			ModifiedAt: got.GetModifiedAt(),
		}
		wantEqual(f.fixture, want, got)
	})},
	{"rejection yields AGENT_ERROR", withPair(func(f *pair) {
		waitState := f.watchOwn()
		created := f.create(f.sess, f.spec("one", f.info.GetName()))
		_, err := f.node.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{
			Session: f.agent, Id: created.GetId(), Disposition: manager.InterceptDispositionType_AGENT_ERROR, Message: "no such container",
		})
		f.must(err)
		if got := waitState("one=AGENT_ERROR"); got.GetMessage() != "no such container" {
			f.Errorf("unexpected message %q", got.GetMessage())
		}
	})},
	{"first review wins, later ones are OK", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		second := f.arriveAgent(f.modernAgent("web", 1))
		waitState := p.watchOwn()
		created := f.create(p.sess, f.spec("one", "web"))
		f.approve(p.agent, created.GetId(), podIP("web", 0))
		_, err := f.node.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{
			Session: second, Id: created.GetId(), Disposition: manager.InterceptDispositionType_AGENT_ERROR, Message: "too late",
		})
		f.must(err)
		if got := waitState("one=ACTIVE"); got.GetPodName() != podName("web", 0) {
			f.Errorf("intercept served by unexpected pod %s", got.GetPodName())
		}
		if got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: created.GetId()}); err != nil ||
			got.GetDisposition() != manager.InterceptDispositionType_ACTIVE || got.GetMessage() != "" {
			f.Errorf("unexpected response %v, error %v", got, err)
		}
	}},
	{"NO_AGENT until an inconsistent agent departs", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		waitState := p.watchOwn()
		created := f.create(p.sess, f.spec("one", "web"))
		f.approve(p.agent, created.GetId(), podIP("web", 0))
		waitState("one=ACTIVE")
		mismatched := f.modernAgent("web", 1)
		mismatched.Product = "other"
		depart := f.arriveSidecar(mismatched)
		if got := waitState("one=NO_AGENT"); got.GetMessage() != `Agents for "web" are not consistent` {
			f.Errorf("unexpected message %q", got.GetMessage())
		}
		f.must(depart())
		if got := waitState("one=WAITING"); got.GetMessage() != "" {
			f.Errorf("unexpected message %q", got.GetMessage())
		}
	}},
	{"NO_AGENT after the last agent departs, WAITING after one arrives", withPair(func(f *pair) {
		waitState := f.watchOwn()
		created := f.create(f.sess, f.spec("one", f.info.GetName()))
		f.approve(f.agent, created.GetId(), f.info.GetPodIp())
		waitState("one=ACTIVE")
		_, err := f.node.Depart(f.ctx, f.agent)
		f.must(err)
		if got := waitState("one=NO_AGENT"); got.GetPodIp() != "" || got.GetPodName() != "" {
			f.Errorf("pod name, IP = %q, %q; want empty", got.GetPodName(), got.GetPodIp())
		}
		f.arriveAgent(f.info)
		if got := waitState("one=WAITING"); got.GetMessage() != "" {
			f.Errorf("unexpected message %q", got.GetMessage())
		}
	})},
	{"WAITING after the serving agent departs while others remain", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		other := f.arriveAgent(f.modernAgent("web", 1))
		waitState := p.watchOwn()
		created := f.create(p.sess, f.spec("one", "web"))
		f.approve(p.agent, created.GetId(), podIP("web", 0))
		waitState("one=ACTIVE")
		_, err := f.node.Depart(f.ctx, p.agent)
		f.must(err)
		if got := waitState("one=WAITING"); got.GetPodIp() != "" || got.GetPodName() != "" {
			f.Errorf("pod name, IP = %q, %q; want empty", got.GetPodName(), got.GetPodIp())
		}
		f.approve(other, created.GetId(), podIP("web", 1))
		if got := waitState("one=ACTIVE"); got.GetPodName() != podName("web", 1) {
			f.Errorf("intercept served by unexpected pod %s", got.GetPodName())
		}
	}},
	{"departure of another agent has no effect", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		other := f.arriveAgent(f.modernAgent("web", 1))
		created := f.create(p.sess, f.spec("one", "web"))
		f.approve(p.agent, created.GetId(), podIP("web", 0))
		_, err := f.node.Depart(f.ctx, other)
		f.must(err)
		got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: created.GetId()})
		f.must(err)
		if got.GetDisposition() != manager.InterceptDispositionType_ACTIVE || got.GetPodName() != podName("web", 0) {
			f.Errorf("intercept is %s on %s, want ACTIVE on web-0", got.GetDisposition(), got.GetPodName())
		}
	}},
	{"AGENT_ERROR and NO_MECHANISM persist after an arrival", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		failed := f.create(p.sess, f.spec("failed", "web"))
		_, err := f.node.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{
			Session: p.agent, Id: failed.GetId(), Disposition: manager.InterceptDispositionType_AGENT_ERROR,
		})
		f.must(err)
		spec := f.spec("lacking", "web")
		spec.Mechanism = "http"
		f.create(p.sess, spec)
		f.arriveAgent(f.modernAgent("web", 1))
		for name, want := range map[string]manager.InterceptDispositionType{
			"failed": manager.InterceptDispositionType_AGENT_ERROR, "lacking": manager.InterceptDispositionType_NO_MECHANISM,
		} {
			got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: p.sess, Name: name})
			f.must(err)
			if got.GetDisposition() != want {
				f.Errorf("intercept %s changed to %s", name, got.GetDisposition())
			}
		}
	}},
	{"review updates ModifiedAt", withPair(func(f *pair) {
		created := f.create(f.sess, f.spec("one", f.info.GetName()))
		f.approve(f.agent, created.GetId(), f.info.GetPodIp())
		got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: created.GetId()})
		f.must(err)
		if !got.GetModifiedAt().AsTime().After(created.GetModifiedAt().AsTime()) {
			f.Errorf("ModifiedAt = %s, want after %s", got.GetModifiedAt().AsTime(), created.GetModifiedAt().AsTime())
		}
	})},
}

// createRejected returns a case in which mutate makes CreateIntercept fail with
// text.
func createRejected(text string, mutate func(*manager.InterceptSpec)) func(*fixture) {
	return func(f *fixture) {
		f.arriveAgent(f.modernAgent("web", 0))
		spec := f.spec("one", "web")
		mutate(spec)
		_, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: f.arrive(), InterceptSpec: spec})
		f.wantStatus(err, codes.InvalidArgument, "%s", text)
	}
}

var createCases = []testCase{
	{"requires a client", createRejected("client must not be empty", func(i *manager.InterceptSpec) { i.Client, i.Agent, i.Mechanism = "", "", "" })},
	{"requires an agent", createRejected("agent must not be empty", func(i *manager.InterceptSpec) { i.Agent, i.Mechanism = "", "" })},
	{"requires a mechanism", createRejected("mechanism must not be empty", func(i *manager.InterceptSpec) { i.Mechanism = "" })},
	{"requires a namespace when the client has none", func(f *fixture) {
		info := f.clientInfo("alice")
		info.Namespace = ""
		sess, err := f.client.ArriveAsClient(f.ctx, info)
		f.must(err)
		spec := f.spec("one", "web")
		spec.Namespace, spec.Mechanism = "", ""
		_, err = f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sess, InterceptSpec: spec})
		f.wantStatus(err, codes.InvalidArgument, "namespace must not be empty")
	}},
	{"namespace defaults to the client's", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.Namespace = ""
		if created := f.create(f.sess, spec); created.GetSpec().GetNamespace() != f.ns {
			f.Errorf("namespace = %q, want the client's", created.GetSpec().GetNamespace())
		}
	})},
	{"session is checked before the spec", func(f *fixture) {
		for _, id := range []string{"none", "agent:none"} {
			_, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sessionWithID(id), InterceptSpec: new(manager.InterceptSpec)})
			f.wantStatus(err, codes.NotFound, "Client session %q not found", id)
		}
	}},
	{"agent session is rejected", func(f *fixture) {
		agent := f.arriveAgent(f.modernAgent("web", 0))
		_, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: agent, InterceptSpec: f.spec("one", "web")})
		f.wantStatus(err, codes.NotFound, "Client session %q not found", agent.GetSessionId())
	}},
	{"duplicate name", withPair(func(f *pair) {
		f.create(f.sess, f.spec("one", f.info.GetName()))
		again := f.spec("one", f.info.GetName())
		again.TargetPort++
		got, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: f.sess, InterceptSpec: again})
		f.wantStatus(err, codes.AlreadyExists, `Intercept named "one" already exists`)
		if got != nil {
			f.Errorf("CreateIntercept() = %v, want nil", got)
		}
	})},
	{"names are scoped to the client", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		f.create(p.sess, f.spec("one", "web"))
		bob := f.clientAs(f.user("bob"))
		spec := f.spec("one", "web")
		spec.Client, spec.PortIdentifier = f.user("bob"), "admin"
		_, err := bob.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: f.arriveAs(bob, f.user("bob")), InterceptSpec: spec})
		f.must(err)
	}},
	{"unknown workload", func(f *fixture) {
		_, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: f.arrive(), InterceptSpec: f.spec("one", "none")})
		f.wantCode(err, codes.NotFound)
	}},
	{"spec is preserved for sidecars", func(f *fixture) {
		_, err := f.upstreamClient().ArriveAsAgent(f.ctx, f.modernAgent(sidecarWorkload, 0))
		f.must(err)
		spec := f.sidecarSpec("one")
		spec.ServiceName, spec.ServiceUid, spec.WorkloadKind = "svc", "uid", kind
		spec.LocalPorts, spec.HeaderFilters, spec.PathFilters = []string{"7000/TCP"}, map[string]string{"x-user": "alice"}, []string{":path-prefix:/api/"}
		spec.Metadata, spec.Plaintext, spec.MechanismArgs = map[string]string{"a": "b"}, true, []string{"--x"}
		created := f.create(f.arrive(), proto.CloneOf(spec))
		want := proto.CloneOf(spec)
		// The manager fills in the resolved port.
		got := created.GetSpec()
		want.ServicePortName, want.ServicePort = got.GetServicePortName(), got.GetServicePort()
		want.ContainerName, want.ContainerPort, want.Protocol = got.GetContainerName(), got.GetContainerPort(), got.GetProtocol()
		wantEqual(f, want, got)
	}},
	{"options that nodes cannot honor are refused without PrepareIntercept", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.Plaintext = true
		_, err := f.client.CreateIntercept(f.ctx, &manager.CreateInterceptRequest{Session: f.sess, InterceptSpec: spec})
		f.wantCode(err, codes.FailedPrecondition)
		f.wantText(err, "does not decrypt TLS")
	})},
	{"pod port creates a child intercept that only agents see", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		waitState := p.watchOwn()
		agents, err := f.node.WatchIntercepts(f.ctx, p.agent)
		f.must(err)
		spec := f.spec("one", "web")
		spec.PodPorts = []string{"8081:7001"}
		f.create(p.sess, spec)
		waitState("one=WAITING")
		m := recvUntil(f, agents, "agents see both", func(m *manager.InterceptInfoSnapshot) bool { return len(m.GetIntercepts()) == 2 })
		child := m.GetIntercepts()[1].GetSpec()
		if child.GetName() != "one-8081-tcp" && child.GetName() != "one-7001-tcp" {
			f.Errorf("unexpected child name %q", child.GetName())
		}
		if !strings.HasPrefix(child.GetClient(), "child ") {
			f.Errorf("unexpected child client %q", child.GetClient())
		}
		_, err = f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: p.sess, Name: "one"})
		f.must(err)
		recvUntil(f, agents, "both removed", hasStates(""))
	}},
}

var interceptCases = []testCase{
	{"RemoveIntercept with an unknown session", func(f *fixture) {
		_, err := f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: sessionWithID("none"), Name: "one"})
		f.wantStatus(err, codes.NotFound, `Client session "none" not found`)
	}},
	{"RemoveIntercept with an unknown name is OK", func(f *fixture) {
		_, err := f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: f.arrive(), Name: "none"})
		f.must(err)
	}},
	{"RemoveIntercept twice is OK", withPair(func(f *pair) {
		f.create(f.sess, f.spec("one", f.info.GetName()))
		for range 2 {
			_, err := f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: f.sess, Name: "one"})
			f.must(err)
		}
	})},
	{"name can be reused after removal", withPair(func(f *pair) {
		a := f.create(f.sess, f.spec("one", f.info.GetName()))
		_, err := f.client.RemoveIntercept(f.ctx, &manager.RemoveInterceptRequest2{Session: f.sess, Name: "one"})
		f.must(err)
		if b := f.create(f.sess, f.spec("one", f.info.GetName())); b.GetId() != a.GetId() || b.GetDisposition() != manager.InterceptDispositionType_WAITING {
			f.Errorf("intercept = %v, want WAITING with the ID of %v", b, a)
		}
	})},
	{"GetIntercept by session and name, and by ID alone", withPair(func(f *pair) {
		created := f.create(f.sess, f.spec("one", f.info.GetName()))
		for _, req := range []*manager.GetInterceptRequest{
			{Session: f.sess, Name: "one"}, {Name: created.GetId()}, {Session: sessionWithID(""), Name: created.GetId()},
		} {
			got, err := f.client.GetIntercept(f.ctx, req)
			f.must(err)
			wantEqual(f.fixture, created, got)
		}
	})},
	{"GetIntercept with an unknown session", func(f *fixture) {
		_, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: sessionWithID("none"), Name: "one"})
		f.wantStatus(err, codes.NotFound, `session "none" not found`)
	}},
	{"GetIntercept with an unknown name", func(f *fixture) {
		_, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: f.arrive(), Name: "none"})
		f.wantStatus(err, codes.NotFound, `Intercept named "none" not found`)
		_, err = f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: "nobody:none"})
		f.wantStatus(err, codes.NotFound, `Intercept named "nobody:none" not found`)
	}},
	{"ReviewIntercept by an unknown agent is OK and ignored", withPair(func(f *pair) {
		created := f.create(f.sess, f.spec("one", f.info.GetName()))
		_, err := f.node.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{
			Session: sessionWithID("agent:none"), Id: created.GetId(), Disposition: manager.InterceptDispositionType_ACTIVE,
		})
		f.must(err)
		got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: created.GetId()})
		f.must(err)
		wantEqual(f.fixture, created, got)
	})},
	{"ReviewIntercept with an unknown intercept", withPair(func(f *pair) {
		_, err := f.node.ReviewIntercept(f.ctx, &manager.ReviewInterceptRequest{
			Session: f.agent, Id: "no:such", Disposition: manager.InterceptDispositionType_ACTIVE,
		})
		f.wantStatus(err, codes.NotFound, `Intercept with ID "no:such" not found for this session`)
	})},
	{"ReviewIntercept by another workload's agent is OK and ignored", func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		foreign := f.arriveAgent(f.modernAgent("db", 0))
		created := f.create(p.sess, f.spec("one", "web"))
		f.approve(foreign, created.GetId(), "10.0.0.1")
		got, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Name: created.GetId()})
		f.must(err)
		wantEqual(f, created, got)
	}},
}

// prepare calls PrepareIntercept in the client's session.
func (f *pair) prepare(spec *manager.InterceptSpec) *manager.PreparedIntercept {
	f.Helper()
	got, err := f.client.PrepareIntercept(f.ctx, &manager.CreateInterceptRequest{Session: f.sess, InterceptSpec: spec})
	f.must(err)
	return got
}

var prepareCases = []testCase{
	{"unknown session", func(f *fixture) {
		_, err := f.client.PrepareIntercept(f.ctx, &manager.CreateInterceptRequest{Session: sessionWithID("none"), InterceptSpec: f.spec("one", "web")})
		f.wantStatus(err, codes.NotFound, `Client session "none" not found`)
	}},
	{"unknown workload is a user error", withPair(func(f *pair) {
		if got := f.prepare(f.spec("one", "none")); got.GetError() == "" || got.GetErrorCategory() != 1 {
			f.Errorf("PrepareIntercept() = %v, want a user error", got)
		}
	})},
	{"unknown port is a user error", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.PortIdentifier = "none"
		if got := f.prepare(spec); got.GetError() == "" || got.GetErrorCategory() != 1 {
			f.Errorf("PrepareIntercept() = %v, want a user error", got)
		}
	})},
	{"port by name, by number and with its protocol", withPair(func(f *pair) {
		for _, port := range []string{"http", "8080", "http/TCP", "8080/TCP"} {
			spec := f.spec("one", f.info.GetName())
			spec.PortIdentifier = port
			got := f.prepare(spec)
			if got.GetError() != "" || got.GetErrorCategory() != 0 || got.GetNamespace() != f.ns || got.GetWorkloadKind() != kind ||
				got.GetContainerName() != "app" || got.GetContainerPort() != 8080 || got.GetProtocol() != "TCP" || got.GetServicePortName() != "http" {
				f.Errorf("%s: %v", port, got)
			}
		}
	})},
	{"ambiguous default port is a user error", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.PortIdentifier = ""
		if got := f.prepare(spec); got.GetError() == "" || got.GetErrorCategory() != 1 {
			f.Errorf("PrepareIntercept() = %v, want a user error", got)
		}
	})},
	{"all ports, the first in container_port and the rest in pod_ports", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.PortIdentifier, spec.NoDefaultPort = "all", true
		got := f.prepare(spec)
		if got.GetError() != "" || got.GetContainerPort() != 8080 || got.GetProtocol() != "TCP" ||
			!slices.Equal(got.GetPodPorts(), []string{"8081:8081/TCP", "53:53/UDP"}) {
			f.Fatalf("unexpected response: %v", got)
		}
		// Clients copy the prepared ports into the spec.
		spec.ContainerPort, spec.Protocol, spec.PodPorts = got.GetContainerPort(), got.GetProtocol(), got.GetPodPorts()
		f.create(f.sess, spec)
		agents, err := f.node.WatchIntercepts(f.ctx, f.agent)
		f.must(err)
		recvUntil(f.fixture, agents, "an intercept for each port", hasStates("one=WAITING one-53-udp=WAITING one-8081-tcp=WAITING"))
	})},
	{"additional ports resolve to numbers", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.PodPorts = []string{"admin:7001", "53/UDP"}
		if got := f.prepare(spec); got.GetError() != "" || !slices.Equal(got.GetPodPorts(), []string{"8081:7001", "53:53/UDP"}) {
			f.Errorf("unexpected response: %v", got)
		}
	})},
	{"creates no intercept", withPair(func(f *pair) {
		f.prepare(f.spec("one", f.info.GetName()))
		_, err := f.client.GetIntercept(f.ctx, &manager.GetInterceptRequest{Session: f.sess, Name: "one"})
		f.wantCode(err, codes.NotFound)
	})},
	{"duplicate target port", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.PortIdentifier, spec.PodPorts = "dns", []string{"8080:7001", "8081:7001"}
		if got := f.prepare(spec); !strings.Contains(got.GetError(), "multiple port definitions targeting 7001") || got.GetErrorCategory() != 1 {
			f.Errorf("PrepareIntercept() = %v, want a user error", got)
		}
	})},
	{"duplicate container port", withPair(func(f *pair) {
		spec := f.spec("one", f.info.GetName())
		spec.PodPorts = []string{"8081:7001", "admin:7002"}
		if got := f.prepare(spec); !strings.Contains(got.GetError(), "multiple port definitions using container port 8081") || got.GetErrorCategory() != 1 {
			f.Errorf("PrepareIntercept() = %v, want a user error", got)
		}
	})},
}
