//go:build linux

package telepresence

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/auth/grants"
	"trivet/cluster/catalog"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// categoryUser is the Telepresence error category for user errors. Clients print such errors
// without asking for a bug report.
const categoryUser = 1

// PrepareIntercept validates and resolves an intercept without creating it. User
// errors are returned in the response rather than as a status.
func (s *Service) PrepareIntercept(ctx context.Context, req *manager.CreateInterceptRequest) (*manager.PreparedIntercept, error) {
	sess, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	spec := specOf(sess, req)
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkManaged(ctx, spec.GetNamespace()); err != nil {
		return nil, err
	}
	prepared, err := s.prepare(ctx, root, sess, spec)
	if err != nil {
		return &manager.PreparedIntercept{Error: s.cfg.Sessions.Redact(grants.Explain(err)), ErrorCategory: categoryUser}, nil
	}
	return prepared, nil
}

func (s *Service) prepare(
	ctx context.Context, root *fsm.Root, sess *commandv1.SessionRow, spec *commandv1.InterceptSpec,
) (*manager.PreparedIntercept, error) {
	workload, err := s.cfg.Sessions.Authorize(ctx, sess, spec)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(sessions.CheckFilter(spec), s.cfg.Sessions.CheckServed(workload, spec)); err != nil {
		return nil, err
	}
	return s.prepareFor(root, sess, workload, spec)
}

func (s *Service) prepareFor(
	root *fsm.Root, sess *commandv1.SessionRow, workload *commandv1.WorkloadRow, spec *commandv1.InterceptSpec,
) (*manager.PreparedIntercept, error) {
	known := workload.GetKubernetes() != nil
	if !known {
		workload, known = workloadOf(root, spec.GetNamespace(), spec.GetWorkload())
	}
	if !known {
		return nil, refusef("workload %q not found in namespace %q", spec.GetWorkload(), spec.GetNamespace()).
			WithHint("run `trivet list` to list workloads")
	}
	resolved, err := resolveSpec(workload, spec)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(checkMechanism(workload, resolved), checkOptions(workload, resolved), s.checkReplace(workload, resolved)); err != nil {
		return nil, err
	}
	if _, res := root.CheckPolicy(sess.GetIdentity(), resolved); res != nil {
		return nil, refusef("%s", res.GetMessage()).WithHint("%s", res.GetHint())
	}
	if c := root.CheckConflict(resolved, sess.GetId(), time.Now().UnixNano()); c != nil {
		if sess.GetUpstream() || (c.With.GetUpstream() && c.Displaceable()) {
			return nil, refusef("%s", c.Message()).WithHint("%s", c.HintFor(sess, resolved))
		}
		return nil, refusef("%s", c.Message())
	}
	return toPrepared(workload, resolved), nil
}

// refusef returns an error with the code that upstream clients take for a user error.
func refusef(format string, args ...any) *errs.Error {
	return errs.Errorf(codes.FailedPrecondition, format, args...)
}

// resolveSpec is [fsm.ResolveSpec], and also decides which container is replaced. Clients
// name a replacement after its container.
func resolveSpec(workload *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) (*commandv1.InterceptSpec, error) {
	names := containerNames(workload)
	if name := spec.GetContainerName(); name != "" && len(names) > 0 && !slices.Contains(names, name) {
		return nil, refusef("workload %s.%s has no container named %s", workload.GetName(), workload.GetNamespace(), name).
			WithHint("pass --container with one of %s", strings.Join(names, ", "))
	}
	needsContainer := spec.GetReplace() || spec.GetNoDefaultPort()
	if needsContainer && len(names) == 1 {
		spec = proto.CloneOf(spec)
		spec.ContainerName = names[0]
	}
	resolved, err := fsm.ResolveSpec(workload, spec)
	if err != nil {
		return nil, err
	}
	// A port identifies the container that declares it, but all ports identify none.
	unnamed := resolved.GetContainerName() == "" || (spec.GetContainerName() == "" && spec.GetPortIdentifier() == fsm.AllPorts)
	if needsContainer && unnamed && len(names) > 1 {
		return nil, refusef("workload %s.%s has more than one container", workload.GetName(), workload.GetNamespace()).
			WithHint("pass --container with one of %s", strings.Join(names, ", "))
	}
	return resolved, nil
}

// containerNames returns the application containers of a workload, if they are known.
func containerNames(workload *commandv1.WorkloadRow) (names []string) {
	containers := slices.Clone(workload.GetKubernetes().GetContainers())
	for _, pod := range workload.GetPods() {
		containers = append(containers, pod.GetContainers()...)
	}
	for _, c := range containers {
		if c.GetName() != catalog.SidecarContainer && !isInjected(workload, c.GetName()) && !slices.Contains(names, c.GetName()) {
			names = append(names, c.GetName())
		}
	}
	return names
}

// isInjected reports whether the pods of workload have a container that its template lacks. Upstream
// reads only the template, so its clients need no --container beside the proxy of a service mesh.
func isInjected(workload *commandv1.WorkloadRow, container string) bool {
	return slices.ContainsFunc(workload.GetKubernetes().GetContainers(), func(c *commandv1.Container) bool {
		return c.GetName() == container && c.GetInjected()
	})
}

// isServedByNodes reports whether a pod of workload has no sidecar agent, which would validate
// a specification for itself.
func isServedByNodes(workload *commandv1.WorkloadRow) bool {
	return slices.ContainsFunc(workload.GetPods(), func(p *commandv1.Pod) bool { return !p.GetSidecar() })
}

// checkMechanism refuses in advance a spec that CreateIntercept would answer with NO_MECHANISM.
func checkMechanism(workload *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) error {
	if isServedByNodes(workload) && !slices.Contains([]string{"", "tcp", "http"}, spec.GetMechanism()) {
		return refusef("mechanism %q is not supported", spec.GetMechanism()).WithHint("use tcp or http")
	}
	return nil
}

// checkOptions refuses the options that nodes cannot honor.
func checkOptions(workload *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) error {
	if !isServedByNodes(workload) {
		return nil
	}
	switch options := spec.GetTelepresence(); {
	case len(options.GetMechanismArgs()) > 0:
		return refusef("mechanism arguments are not supported").WithHint("use --http-header or a path filter")
	case options.GetPlaintext():
		return refusef("trivet does not decrypt TLS, so your process receives what the caller sends").WithHint("omit --plaintext")
	case sharesPort(spec) && strings.EqualFold(spec.GetProtocol(), "UDP"):
		return refusef("filters and wiretaps need a TCP port, not %d/UDP", spec.GetContainerPort())
	case workload.GetKubernetes() == nil && cmp.Or(spec.GetServiceName(), workload.GetName()) != workload.GetName():
		return refusef("workload %s.%s has no Service %q", workload.GetName(), workload.GetNamespace(), spec.GetServiceName()).
			WithHint("omit --service")
	}
	return nil
}

// sharesPort reports whether the application keeps serving the port of spec.
func sharesPort(spec *commandv1.InterceptSpec) bool {
	return spec.GetWiretap() || len(spec.GetHeaderFilters())+len(spec.GetPathFilters()) > 0
}

// checkReplace refuses to replace a container that is known not to be pausable.
func (s *Service) checkReplace(workload *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) error {
	if !spec.GetReplace() {
		return nil
	}
	pods := workload.GetPods()
	// Outside Kubernetes, only its agents tell of a workload with sidecars.
	unreported := len(pods) == 0 && countAgents(s.cfg.Core.Root(), workload.GetNamespace(), workload.GetName()) > 0
	pausable := func(p *commandv1.Pod) bool { return !hasExecProbe(p, spec.GetContainerName()) }
	switch {
	case sharesPort(spec):
		return refusef("filters and wiretaps need the application, so they cannot replace its container")
	case unreported || slices.ContainsFunc(pods, (*commandv1.Pod).GetSidecar):
		return refusef("cannot replace a container of workload %s.%s, because it has a traffic-agent sidecar",
			workload.GetName(), workload.GetNamespace()).
			WithHint("remove the sidecar, or intercept the workload without replacing it")
	case len(pods) > 0 && !slices.ContainsFunc(pods, pausable):
		return refusef("cannot replace container %q: it has an exec probe, which fails in a paused container", spec.GetContainerName()).
			WithHint("intercept it without replacing it")
	}
	return nil
}

func hasExecProbe(pod *commandv1.Pod, container string) bool {
	spec := new(nodev1.PodSpec)
	if proto.Unmarshal(pod.GetSpec(), spec) != nil {
		return false // such a pod gets no agent
	}
	isExec := func(p *nodev1.Probe) bool { return p.GetKind() == nodev1.Probe_KIND_EXEC }
	return slices.ContainsFunc(spec.GetContainers(), func(c *nodev1.ContainerSpec) bool {
		return c.GetName() == container && slices.ContainsFunc(c.GetProbes(), isExec)
	})
}

func toPrepared(workload *commandv1.WorkloadRow, spec *commandv1.InterceptSpec) *manager.PreparedIntercept {
	p := &manager.PreparedIntercept{
		Namespace: workload.GetNamespace(), WorkloadKind: workload.GetKind(),
		ServiceName: spec.GetServiceName(), ServiceUid: spec.GetServiceUid(), ServiceIps: spec.GetServiceIps(),
		ServicePortName: spec.GetServicePortName(), ServicePort: spec.GetServicePort(),
		Protocol: spec.GetProtocol(), ContainerName: spec.GetContainerName(), ContainerPort: spec.GetContainerPort(),
		PodPorts: spec.GetPodPorts(),
	}
	if workload.GetKubernetes() == nil {
		// The workload stands in for its Service.
		p.ServiceName, p.ServicePort = workload.GetName(), spec.GetContainerPort()
	}
	return p
}
