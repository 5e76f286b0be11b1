//go:build linux

package sessionapi

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/api/carrierapi"
	"trivet/cluster/auth/grants"
	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/http/appapi"
	"trivet/internal/rpc/serverpool"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

// agentStartTime is how long an intercept whose pods have no agents yet counts as waiting.
const agentStartTime = 10 * time.Second

// containerVariable names the container that an agent took an environment from.
const containerVariable = "TELEPRESENCE_CONTAINER"

var errUnservedAPI = errs.Errorf(codes.FailedPrecondition,
	"the workload sets %s, but the cluster does not serve /consume-here at that port", appapi.PortVariable).
	WithHint("ask an operator to set applicationAPI.port to the same value")

// An environment holds the variables that the owner of an intercept may read. Determining them
// can take a call to Kubernetes.
type environment struct {
	variables map[string]string
	// err says why there are none.
	err error
	// apiPort is the port at which the container asks the API for applications, or 0.
	apiPort uint16
}

func (s *Service) readEnvironment(ctx context.Context, row *commandv1.InterceptRow) environment {
	variables, err := s.cfg.Sessions.OwnerEnvironment(ctx, row)
	return environment{variables, err, s.cfg.Sessions.APIPortOf(row)}
}

// describe returns an intercept as its owner sees it. uncovered holds the reasons for which
// other workloads of its Service could not be intercepted.
func (s *Service) describe(
	ctx context.Context, root *fsm.Root, row *commandv1.InterceptRow, env environment, uncovered []*errs.Error,
) *sessionv1.Intercept {
	spec, w := row.GetSpec(), root.WorkloadOf(row.GetSpec())
	if row.GetRevoked() {
		w = nil // the owner may no longer see it
	}
	out := &sessionv1.Intercept{
		Id:             row.GetId(),
		Name:           spec.GetName(),
		Namespace:      spec.GetNamespace(),
		Workload:       spec.GetWorkload(),
		CreateRevision: row.GetCreateRevision(),
		// Only the pod knows which container listens on an undeclared port.
		Container: cmp.Or(spec.GetContainerName(), env.variables[containerVariable], fsm.DefaultContainer(w, spec.GetServiceName(), nil)),
	}
	ports, others := splitFamily(root, row)
	listed := fsm.ListPorts(w)
	for _, port := range ports {
		p := port.GetSpec()
		if p.GetNoDefaultPort() {
			out.Warnings = appendProblem(out.Warnings, checkUnanswered(listed, p))
			continue
		}
		address, ingressURL := findAddresses(w, p, s.cfg.Sessions.Coverage(root), s.cfg.NodeConnected)
		out.Ports = append(out.Ports, &sessionv1.Port{
			Id: port.GetId(), Name: p.GetServicePortName(), Number: uint32(p.GetContainerPort()),
			Protocol: protocolOf(p), Local: uint32(p.GetTargetPort()), Address: address, OtherIds: listCounterparts(others, p),
			IngressUrl: ingressURL,
		})
		out.Warnings = appendProblem(out.Warnings, checkPort(listed, p))
	}
	out.Warnings = appendProblem(out.Warnings, checkService(w, spec))
	out.Warnings = appendProblem(out.Warnings, checkCrashing(w, spec))
	out.Warnings = appendProblem(out.Warnings, checkRoutedPorts(w))
	for _, service := range listServices(listed, ports) {
		out.Warnings = appendProblem(out.Warnings, s.checkBackends(w, spec, service))
	}
	out.Pods = s.describePods(root, w, ports)
	if row.GetDisposition() == commandv1.Disposition_DISPOSITION_ACTIVE {
		out.Message = row.GetMessage()
	}

	var cause *errs.Error
	out.State, cause = s.summarize(root, w, ports, out.GetPods())
	if out.GetState() == sessionv1.Intercept_STATE_WAITING && !canOpenTunnels(ctx) {
		blameMissingTunnel(out)
	}
	if out.GetState() != sessionv1.Intercept_STATE_FAILED {
		s.addBackends(root, out, others, slices.Concat(uncovered, checkPodCount(w)))
	}
	if out.GetState() == sessionv1.Intercept_STATE_FAILED || out.GetState() == sessionv1.Intercept_STATE_NO_PODS {
		out.Error, out.NoReplicas = carrierapi.ToProblem(cause), spec.GetPodName() == "" && fsm.HasNoReplicas(w)
	}

	if env.apiPort != 0 && !row.GetRevoked() {
		out.ApiPort, out.Preceding = uint32(env.apiPort), s.listPreceding(root, row)
	} else if env.variables[appapi.PortVariable] != "" {
		out.Warnings = appendProblem(out.Warnings, errUnservedAPI)
	}

	out.Environment = env.variables
	out.Warnings = appendProblem(out.Warnings, checkEnvironment(row, env))
	return out
}

// checkEnvironment reports an environment that is not available or incomplete.
func checkEnvironment(row *commandv1.InterceptRow, env environment) *errs.Error {
	switch {
	case row.GetSpec().GetCatch() != nil: // it starts no program that needs the environment
	case env.err != nil:
		return errs.Errorf(codes.FailedPrecondition, "the workload's environment is not available: %s", grants.Explain(env.err))
	case len(env.variables) > 0 && row.GetEnvironmentWarning() != "": // it names variables, so it needs the same grant
		return errs.Errorf(codes.FailedPrecondition, "%s", row.GetEnvironmentWarning()).WithHint("set the missing variables locally")
	}
	return nil
}

// canOpenTunnels reports whether the caller is package client, which explains its own failures
// to reach a node. Tunnels to nodes are not gRPC, so a generated client opens none.
func canOpenTunnels(ctx context.Context) bool {
	agent := metadata.ValueFromIncomingContext(ctx, "user-agent")
	return len(agent) > 0 && strings.HasPrefix(agent[0], serverpool.UserAgent)
}

// blameMissingTunnel says why a waiting intercept will go on waiting.
func blameMissingTunnel(out *sessionv1.Intercept) {
	problem := carrierapi.ToProblem(errs.Errorf(codes.FailedPrecondition,
		"this client has opened no tunnel to the workload's nodes, so the traffic goes to the application").
		WithHint("only trivet's Go client opens them; in other languages, receive traffic through telepresence.manager.Manager"))
	out.Warnings = append(out.Warnings, problem)
	for _, pod := range out.GetPods() {
		if pod.GetState() == nodev1.PodState_POD_STATE_PENDING {
			pod.Problem = problem
		}
	}
}

// findAddresses returns where callers in the cluster and outside reach an intercepted port of w,
// which may be nil. Either result may be empty.
func findAddresses(
	w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec, c catalog.Coverage, isConnected func(node string) bool,
) (address, ingressURL string) {
	pods := catalog.SortPods(w.GetPods(), isConnected)
	if checkCrashing(w, spec) != nil {
		return findPodAddress(pods, spec, c), "" // an Ingress also needs a ready pod
	}
	ingressURL = catalog.FindIngressURL(w, spec)
	// A Service would send most requests past an intercept of one pod.
	if spec.GetServiceUid() != "" && spec.GetServicePort() != 0 && spec.GetPodName() == "" {
		port := spec.GetServicePort()
		if len(spec.GetServiceIps()) == 0 {
			port = spec.GetContainerPort() // the name of a headless Service leads to its pods, and nothing translates the port
		}
		return fmt.Sprintf("%s.%s:%d", spec.GetServiceName(), spec.GetNamespace(), port), ingressURL
	}
	return findPodAddress(pods, spec, c), ingressURL
}

func findPodAddress(pods []*commandv1.Pod, spec *commandv1.InterceptSpec, c catalog.Coverage) string {
	for _, pod := range pods {
		if fsm.ExpectsAgent(pod) && pod.GetIp() != "" && c.CheckPod(pod) == nil {
			return net.JoinHostPort(pod.GetIp(), fmt.Sprint(spec.GetContainerPort()))
		}
	}
	return ""
}

func protocolOf(spec *commandv1.InterceptSpec) string {
	return cmp.Or(strings.ToUpper(spec.GetProtocol()), "TCP")
}

func appendProblem(list []*carrierv1.Problem, e *errs.Error) []*carrierv1.Problem {
	if e == nil {
		return list
	}
	return append(list, carrierapi.ToProblem(e))
}

// summarize returns the state of the intercept that consists of ports, and its cause.
func (s *Service) summarize(
	root *fsm.Root, w *commandv1.WorkloadRow, ports []*commandv1.InterceptRow, pods []*sessionv1.Pod,
) (sessionv1.Intercept_State, *errs.Error) {
	for _, port := range ports {
		if err := s.failure(port); err != nil {
			return sessionv1.Intercept_STATE_FAILED, err
		}
	}
	intercepted := 0
	for _, pod := range pods {
		if pod.GetState() == nodev1.PodState_POD_STATE_INTERCEPTED {
			intercepted++
		}
	}
	switch row, unserved := ports[0], s.cfg.Sessions.Coverage(root).CheckPods(w.GetPods()); {
	case unserved != nil: // a rollout or an eviction has replaced the pods that could be served
		return sessionv1.Intercept_STATE_NO_PODS, unserved
	case row.GetSpec().GetOnlyServicePods() && len(pods) == 0 && !lacksAgents(row):
		return sessionv1.Intercept_STATE_NO_PODS,
			errs.Errorf(codes.Unavailable, "svc/%s selects no running pod of workload %s", row.GetSpec().GetServiceName(), w.GetName()).
				WithHint("the intercept becomes active as soon as it does")
	case row.GetSpec().GetPodName() != "" && len(pods) == 0:
		return sessionv1.Intercept_STATE_NO_PODS, errs.Errorf(codes.Unavailable, "pod %s is not running", row.GetSpec().GetPodName()).
			WithHint("the intercept becomes active as soon as a pod with that name runs")
	case isDrained(root, w), lacksAgents(row) && !s.expectsAgents(root, w, row):
		return sessionv1.Intercept_STATE_NO_PODS, explainNoPods(root, w, row.GetSpec().GetWorkload())
	case intercepted > 0 && intercepted == len(pods):
		return sessionv1.Intercept_STATE_ACTIVE, nil
	case intercepted > 0 || slices.ContainsFunc(row.GetPods(), (*commandv1.PodReport).GetIntercepted):
		// In the second case only some ports, or only a terminating pod, are intercepted.
		return sessionv1.Intercept_STATE_PARTIAL, nil
	default:
		return sessionv1.Intercept_STATE_WAITING, nil
	}
}

// failure returns the error that has ended the intercept of one port, or nil.
func (s *Service) failure(row *commandv1.InterceptRow) *errs.Error {
	code, reason := codes.FailedPrecondition, "INTERCEPT_REFUSED"
	switch d := row.GetDisposition(); {
	case row.GetRevoked():
		code, reason = codes.PermissionDenied, "INTERCEPT_REVOKED"
	case d == commandv1.Disposition_DISPOSITION_ACTIVE, d == commandv1.Disposition_DISPOSITION_WAITING, lacksAgents(row):
		return nil
	}
	return errs.New(code, reason, "%s", s.cfg.Sessions.Redact(row.GetMessage())).WithHint("%s", row.GetHint())
}

func lacksAgents(row *commandv1.InterceptRow) bool {
	d := row.GetDisposition()
	return d == commandv1.Disposition_DISPOSITION_NO_AGENT || d == commandv1.Disposition_DISPOSITION_NO_MECHANISM
}

// expectsAgents reports whether an intercept without agents is about to get one.
func (s *Service) expectsAgents(root *fsm.Root, w *commandv1.WorkloadRow, row *commandv1.InterceptRow) bool {
	recent := time.Since(time.Unix(0, row.GetModifiedAt())).Abs() < agentStartTime
	return recent && w.GetAgentWanted() && slices.ContainsFunc(w.GetPods(), func(p *commandv1.Pod) bool {
		return fsm.ExpectsAgent(p) && !root.IsDrained(p.GetNode()) && s.cfg.NodeConnected(p.GetNode())
	})
}

// isDrained reports whether w has pods, and all of them on drained nodes.
func isDrained(root *fsm.Root, w *commandv1.WorkloadRow) bool {
	inService := func(p *commandv1.Pod) bool { return !root.IsDrained(p.GetNode()) }
	return len(w.GetPods()) > 0 && !slices.ContainsFunc(w.GetPods(), inService)
}

// explainNoPods says why no pod of w, which may be nil, can be intercepted.
func explainNoPods(root *fsm.Root, w *commandv1.WorkloadRow, name string) *errs.Error {
	if isDrained(root, w) {
		return drainError(w, w.GetPods()[0])
	}
	cause := "no connected node serves its pods"
	switch {
	case w == nil:
		cause = "no node reports it"
	case hasUpstreamAgent(root, w):
		return errUpstreamAgent
	case w.GetKubernetes() != nil:
		cause = fsm.ExplainNoAgent(w)
	}
	advice := "check `trivet list` and `trivet admin node list`"
	if command := catalog.StartCommand(w); command != "" {
		advice = "to start one: " + command
	}
	return errs.Errorf(codes.Unavailable, "no pod of workload %s can be intercepted: %s", name, cause).
		WithHint("the intercept becomes active as soon as one can; %s", advice)
}

// describePods returns the state of the running pods of w.
func (s *Service) describePods(root *fsm.Root, w *commandv1.WorkloadRow, ports []*commandv1.InterceptRow) (out []*sessionv1.Pod) {
	for _, pod := range w.GetPods() {
		if !fsm.ExpectsAgent(pod) || len(out) == fsm.MaxPodReports {
			continue
		}
		state, problem := s.checkPod(root, w, pod, ports)
		described := &sessionv1.Pod{Name: pod.GetName(), Node: pod.GetNode(), State: state}
		if problem != nil {
			described.Problem = carrierapi.ToProblem(problem)
			described.Problem.Message = s.cfg.Sessions.Redact(problem.Message)
		}
		for _, row := range ports {
			if _, report := fsm.PodView(row, pod.GetUid()); report.GetBypassing() != "" {
				described.Bypassing = append(described.Bypassing, report.GetBypassing())
			}
		}
		out = append(out, described)
	}
	return out
}

// checkPodCount returns a problem if w has more pods than an intercept records, because nothing is known of the others.
func checkPodCount(w *commandv1.WorkloadRow) []*errs.Error {
	running := 0
	for _, pod := range w.GetPods() {
		if fsm.ExpectsAgent(pod) {
			running++
		}
	}
	if running <= fsm.MaxPodReports {
		return nil
	}
	return []*errs.Error{errs.Errorf(codes.OutOfRange,
		"workload %s has %d pods, and trivet checks only %d; requests to the others may go to the application",
		w.GetName(), running, fsm.MaxPodReports)}
}

// checkPod returns the state of one pod, and why it does not redirect all ports.
func (s *Service) checkPod(
	root *fsm.Root, w *commandv1.WorkloadRow, pod *commandv1.Pod, ports []*commandv1.InterceptRow,
) (nodev1.PodState, *errs.Error) {
	_, hasAgent := root.AgentOfPod(pod.GetUid())
	switch unserved := s.cfg.Sessions.Coverage(root).CheckPod(pod); {
	case unserved != nil:
		unserved.Message += "; its requests go to the application"
		return nodev1.PodState_POD_STATE_FAILED, unserved
	case pod.GetSidecar():
		return nodev1.PodState_POD_STATE_FAILED, errs.New(errUpstreamAgent.Code, errUpstreamAgent.Reason,
			"pod %s has a Telepresence sidecar; its traffic goes to the application", pod.GetName()).WithHint("%s", errUpstreamAgent.Hint)
	case root.IsDrained(pod.GetNode()):
		return nodev1.PodState_POD_STATE_FAILED, drainError(w, pod)
	case !hasAgent:
		return nodev1.PodState_POD_STATE_PENDING, errs.Errorf(codes.Unavailable,
			"no trivet node on %s serves pod %s; its traffic goes to the application", pod.GetNode(), pod.GetName()).
			WithHint("check that a trivet node runs there with `trivet admin node list`")
	}
	for _, port := range ports {
		switch state, report := fsm.PodView(port, pod.GetUid()); state {
		case nodev1.PodState_POD_STATE_FAILED:
			return state, errs.New(codes.FailedPrecondition, "INTERCEPT_REFUSED",
				"pod %s cannot serve the intercept: %s", pod.GetName(), report.GetMessage()).WithHint("%s", report.GetHint())
		case nodev1.PodState_POD_STATE_PENDING:
			return state, errs.Errorf(codes.Unavailable, "pod %s/%s has not confirmed the intercept; its traffic may go to the application",
				w.GetNamespace(), pod.GetName()).
				WithHint("check that this machine can reach node %s, and read that node's log", pod.GetNode())
		}
	}
	return nodev1.PodState_POD_STATE_INTERCEPTED, nil
}

func drainError(w *commandv1.WorkloadRow, pod *commandv1.Pod) *errs.Error {
	return errs.New(codes.FailedPrecondition, "NODE_DRAINED",
		"an operator drained %s; new connections to workload %s there go to the application", pod.GetNode(), w.GetName()).
		WithHint("the intercept resumes there once an operator runs `trivet admin node undrain %s`", pod.GetNode())
}

// checkPort reports a port number that may be a typo.
func checkPort(ports []fsm.ListedPort, spec *commandv1.InterceptSpec) *errs.Error {
	exposed := spec.GetServiceUid() != "" && spec.GetServicePort() != 0
	if len(ports) == 0 || spec.GetContainerPort() == 0 || spec.GetServicePortName() != "" || exposed {
		// Only a bare port number can be checked, and only against a workload that declares ports.
		return nil
	}
	for _, p := range ports {
		if p.Port.GetPort() == spec.GetContainerPort() && strings.EqualFold(cmp.Or(p.Port.GetProtocol(), "TCP"), spec.GetProtocol()) {
			return nil
		}
	}
	return errs.Errorf(codes.InvalidArgument, "workload %s does not declare port %d/%s; it is intercepted anyway",
		spec.GetWorkload(), spec.GetContainerPort(), spec.GetProtocol()).WithHint("if no traffic arrives, check the ports in `trivet list`")
}

// checkService reports a Service that selects only some of the intercepted pods.
func checkService(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) *errs.Error {
	unselected := func(p *commandv1.Pod) bool { return !slices.Contains(p.GetServices(), spec.GetServiceName()) }
	if w.GetKubernetes() == nil || spec.GetServiceUid() == "" || spec.GetPodName() != "" || !slices.ContainsFunc(w.GetPods(), unselected) {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition, "svc/%s does not select every pod of workload %s, but all of them are intercepted",
		spec.GetServiceName(), w.GetName()).
		WithHint("to intercept only the pods that it selects, name the workload as svc/%s", spec.GetServiceName())
}

// checkCrashing reports a Service that sends nothing to w, because the container is down in
// every pod. trivet cannot make such a pod ready.
func checkCrashing(w *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) *errs.Error {
	container := cmp.Or(spec.GetContainerName(), fsm.DefaultContainer(w, spec.GetServiceName(), nil))
	isUp := func(p *commandv1.Pod) bool {
		return p.GetPhase() != commandv1.PodPhase_POD_PHASE_UNREADY ||
			slices.ContainsFunc(p.GetContainers(), func(c *commandv1.Container) bool { return c.GetName() == container && c.GetId() != "" })
	}
	if spec.GetServiceUid() == "" || len(w.GetPods()) == 0 || slices.ContainsFunc(w.GetPods(), isUp) {
		return nil
	}
	return errs.Errorf(codes.FailedPrecondition,
		"container %s is not running, so svc/%s sends no requests to workload %s until a pod is ready",
		container, spec.GetServiceName(), w.GetName()).
		WithHint(`connections to the pod's address are intercepted; for the Service's too, run: `+
			`kubectl -n %s patch svc %s -p '{"spec":{"publishNotReadyAddresses":true}}'`, spec.GetNamespace(), spec.GetServiceName())
}

// checkRoutedPorts reports a mistake in the annotation that keeps ports on the routing path.
// One pod stands for all, because they share a template.
func checkRoutedPorts(w *commandv1.WorkloadRow) *errs.Error {
	spec := new(nodev1.PodSpec)
	if len(w.GetPods()) == 0 || proto.Unmarshal(w.GetPods()[0].GetSpec(), spec) != nil || spec.GetRoutedPortsProblem() == "" {
		return nil
	}
	return errs.Errorf(codes.InvalidArgument, "%s", spec.GetRoutedPortsProblem()).
		WithHint(`correct it in the pod template of workload %s, as in "8080,http"`, w.GetName())
}

// checkUnanswered reports a container that is replaced without a port although a Service leads to it.
func checkUnanswered(ports []fsm.ListedPort, spec *commandv1.InterceptSpec) *errs.Error {
	for _, p := range ports {
		if spec.GetReplace() && p.Service != nil && p.Container == spec.GetContainerName() {
			return errs.Errorf(codes.FailedPrecondition, "container %s is paused, so nothing answers the callers of svc/%s",
				p.Container, p.Service.GetName()).
				WithHint("to answer them yourself, add --port %d", p.Port.GetPort())
		}
	}
	return nil
}

// describeEnded returns an intercept of sess that has been deleted. last is its last row,
// or nil if the stream has not seen it.
func describeEnded(root *fsm.Root, sess *commandv1.SessionRow, name string, last *commandv1.InterceptRow) *sessionv1.Intercept {
	// A failed intercept is removed by a lease too, which is not the owner's.
	leased := last.GetLeaseUntil() != 0 && fsm.ClaimsTraffic(last.GetDisposition())
	var cause *errs.Error
	switch remover := root.InterceptRemover(fsm.InterceptID(sess.GetId(), name)); {
	case remover == sess.GetIdentity():
		cause = errs.New(codes.Canceled, "INTERCEPT_DELETED", "intercept %s was deleted", name)
	case remover != "":
		cause = errs.New(codes.NotFound, "INTERCEPT_REMOVED", "intercept %q was removed by another user", name).
			WithHint("an operator deleted it")
	case leased:
		cause = errs.New(codes.DeadlineExceeded, "LEASE_EXPIRED", "lease of intercept %q expired", name)
	default:
		cause = errs.New(codes.NotFound, "INTERCEPT_REMOVED", "intercept %q no longer exists", name).
			WithHint("its lease may have ended, or another user deleted it or took it over while this client was disconnected")
	}
	return &sessionv1.Intercept{Name: name, State: sessionv1.Intercept_STATE_ENDED, Error: carrierapi.ToProblem(cause)}
}
