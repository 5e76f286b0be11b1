//go:build linux

package telepresence

import (
	"context"
	"maps"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/http/appapi"
	"trivet/internal/http/httpfilter"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// This file converts between the contract's messages and the replicated state. Results
// share slices and maps with their arguments.

// fromSpec converts a spec, which may be nil.
func fromSpec(s *manager.InterceptSpec) *commandv1.InterceptSpec {
	return &commandv1.InterceptSpec{
		Name: s.GetName(), Client: s.GetClient(), Namespace: s.GetNamespace(), Workload: s.GetAgent(), WorkloadKind: s.GetWorkloadKind(),
		Mechanism: s.GetMechanism(), HeaderFilters: s.GetHeaderFilters(), PathFilters: s.GetPathFilters(),
		Replace: s.GetReplace(), Wiretap: s.GetWiretap(), TargetHost: s.GetTargetHost(), TargetPort: s.GetTargetPort(),
		PortIdentifier: s.GetPortIdentifier(), PodPorts: s.GetPodPorts(), NoDefaultPort: s.GetNoDefaultPort(),
		ContainerName: s.GetContainerName(), ContainerPort: s.GetContainerPort(), Protocol: s.GetProtocol(),
		ServiceName: s.GetServiceName(), ServiceUid: s.GetServiceUid(), ServiceIps: s.GetServiceIps(),
		ServicePortName: s.GetServicePortName(), ServicePort: s.GetServicePort(),
		Telepresence: &commandv1.TelepresenceOptions{
			RoundtripLatency: s.GetRoundtripLatency(), DialTimeout: s.GetDialTimeout(), MechanismArgs: s.GetMechanismArgs(),
			ExtraPorts: s.GetExtraPorts(), LocalPorts: s.GetLocalPorts(), Metadata: s.GetMetadata(),
			Plaintext: s.GetPlaintext(), Reserved: s.GetReserved(),
		},
	}
}

func toSpec(s *commandv1.InterceptSpec) *manager.InterceptSpec {
	t := s.GetTelepresence()
	return &manager.InterceptSpec{
		Name: s.GetName(), Client: s.GetClient(), Namespace: s.GetNamespace(), Agent: s.GetWorkload(), WorkloadKind: s.GetWorkloadKind(),
		Mechanism: s.GetMechanism(), HeaderFilters: s.GetHeaderFilters(), PathFilters: s.GetPathFilters(),
		Replace: s.GetReplace(), Wiretap: s.GetWiretap(), TargetHost: s.GetTargetHost(), TargetPort: s.GetTargetPort(),
		PortIdentifier: s.GetPortIdentifier(), PodPorts: s.GetPodPorts(), NoDefaultPort: s.GetNoDefaultPort(),
		ContainerName: s.GetContainerName(), ContainerPort: s.GetContainerPort(), Protocol: s.GetProtocol(),
		ServiceName: s.GetServiceName(), ServiceUid: s.GetServiceUid(), ServiceIps: s.GetServiceIps(),
		ServicePortName: s.GetServicePortName(), ServicePort: s.GetServicePort(),
		RoundtripLatency: t.GetRoundtripLatency(), DialTimeout: t.GetDialTimeout(), MechanismArgs: t.GetMechanismArgs(),
		ExtraPorts: t.GetExtraPorts(), LocalPorts: t.GetLocalPorts(), Metadata: t.GetMetadata(),
		Plaintext: t.GetPlaintext(), Reserved: t.GetReserved(),
	}
}

func fromAgent(a *manager.AgentInfo) *commandv1.AgentInfo {
	out := &commandv1.AgentInfo{
		Name: a.GetName(), Namespace: a.GetNamespace(), Kind: a.GetKind(), Product: a.GetProduct(), Version: a.GetVersion(),
		PodName: a.GetPodName(), PodUid: a.GetPodUid(), PodIp: a.GetPodIp(),
		ApiPort: a.GetApiPort(), SftpPort: a.GetSftpPort(), FtpPort: a.GetFtpPort(),
		Environment: a.GetEnvironment(), Containers: make(map[string]*commandv1.AgentInfo_ContainerInfo),
	}
	for _, m := range a.GetMechanisms() {
		out.Mechanisms = append(out.Mechanisms, &commandv1.AgentInfo_Mechanism{
			Name:    m.GetName(),
			Product: m.GetProduct(),
			Version: m.GetVersion(),
		})
	}
	for name, c := range a.GetContainers() {
		out.Containers[name] = &commandv1.AgentInfo_ContainerInfo{
			Environment: c.GetEnvironment(),
			MountPoint:  c.GetMountPoint(),
			Mounts:      c.GetMounts(),
		}
	}
	return out
}

// toAgent omits the environments.
func toAgent(a *commandv1.AgentInfo) *manager.AgentInfo {
	out := &manager.AgentInfo{
		Name: a.GetName(), Namespace: a.GetNamespace(), Kind: a.GetKind(), Product: a.GetProduct(), Version: a.GetVersion(),
		PodName: a.GetPodName(), PodUid: a.GetPodUid(), PodIp: a.GetPodIp(),
		ApiPort: a.GetApiPort(), SftpPort: a.GetSftpPort(), FtpPort: a.GetFtpPort(),
		Containers: make(map[string]*manager.AgentInfo_ContainerInfo),
	}
	for _, m := range a.GetMechanisms() {
		out.Mechanisms = append(out.Mechanisms, &manager.AgentInfo_Mechanism{
			Name:    m.GetName(),
			Product: m.GetProduct(),
			Version: m.GetVersion(),
		})
	}
	for name, c := range a.GetContainers() {
		out.Containers[name] = &manager.AgentInfo_ContainerInfo{MountPoint: c.GetMountPoint(), Mounts: c.GetMounts()}
	}
	return out
}

func toAgents(agents map[string]*commandv1.AgentInfo) map[string]*manager.AgentInfo {
	out := make(map[string]*manager.AgentInfo, len(agents))
	for id, a := range agents {
		out[id] = toAgent(a)
	}
	return out
}

func fromReview(r *manager.ReviewInterceptRequest) *commandv1.Review {
	return &commandv1.Review{
		Id: r.GetId(), Disposition: commandv1.Disposition(r.GetDisposition()), Message: r.GetMessage(),
		PodIp: r.GetPodIp(), SftpPort: r.GetSftpPort(), FtpPort: r.GetFtpPort(), MountPoint: r.GetMountPoint(), Mounts: r.GetMounts(),
		MechanismArgsDesc: r.GetMechanismArgsDesc(), Headers: r.GetHeaders(), Metadata: r.GetMetadata(), Environment: r.GetEnvironment(),
	}
}

// An audience selects a view of an intercept. The zero value is the least privileged.
type audience uint8

const (
	// audienceReader sees the owner's disposition and no environment.
	audienceReader audience = iota
	// audienceAgent sees the disposition from [fsm.AgentView] and no environment.
	audienceAgent
	// audienceOwner also sees the variables that its grants allow.
	audienceOwner
)

// interceptInfo returns an intercept as viewer may see it.
func (s *Service) interceptInfo(ctx context.Context, row *commandv1.InterceptRow, viewer audience) *manager.InterceptInfo {
	info := &manager.InterceptInfo{
		Id: row.GetId(), Spec: toSpec(row.GetSpec()), ClientSession: &manager.SessionInfo{SessionId: row.GetSessionId()},
		Disposition: manager.InterceptDispositionType(row.GetDisposition()), Message: s.cfg.Sessions.Redact(fsm.Describe(row)),
		PodIp: row.GetPodIp(), PodName: row.GetPodName(), ApiPort: row.GetApiPort(),
		SftpPort: row.GetSftpPort(), FtpPort: row.GetFtpPort(), MountPoint: row.GetMountPoint(), Mounts: row.GetMounts(),
		MechanismArgsDesc: row.GetMechanismArgsDesc(), Headers: row.GetHeaders(), Metadata: row.GetMetadata(),
		ModifiedAt: timestamppb.New(time.Unix(0, row.GetModifiedAt())),
	}
	// Agents that report their pods are trivet's, which leave the description to the manager.
	if len(row.GetPods()) > 0 {
		info.MechanismArgsDesc = describeTraffic(row.GetSpec())
		// Clients that predate the spec's filters and metadata answer /consume-here from these.
		info.Headers, info.Metadata = info.GetSpec().GetHeaderFilters(), info.GetSpec().GetMetadata()
	}
	switch viewer {
	case audienceReader:
		if caller := roles.Caller(ctx); caller.Role == pki.RoleViewer {
			hidden := httpfilter.HideValues(row.GetSpec().GetHeaderFilters())
			info.Spec.HeaderFilters, info.Headers, info.MechanismArgsDesc = hidden, hidden, ""
		}
	case audienceAgent:
		d, _ := fsm.AgentView(row)
		info.Disposition = manager.InterceptDispositionType(d)
	case audienceOwner:
		// The contract has no owner state. WAITING stands in for it, because an upstream client
		// takes any other disposition for a failure.
		owner := row.GetOwnerState()
		served := owner != commandv1.OwnerState_OWNER_STATE_AWAY && owner != commandv1.OwnerState_OWNER_STATE_REARMING
		if row.GetDisposition() == commandv1.Disposition_DISPOSITION_ACTIVE && !served {
			info.Disposition = manager.InterceptDispositionType_WAITING
			info.Message = "waiting for this client to connect to the workload's pods"
		}
		s.explainMounts(ctx, row, info)
		env, err := s.cfg.Sessions.OwnerEnvironment(ctx, row)
		info.Environment = env
		// The client serves /consume-here only if it sees the variable, which a grant may hide.
		if port := s.cfg.Sessions.APIPortOf(row); port != 0 {
			info.Environment = map[string]string{appapi.PortVariable: strconv.Itoa(int(port))}
			maps.Copy(info.Environment, env)
		}
		// The message is the only text that an upstream client shows.
		if err != nil {
			info.Message = strings.TrimPrefix(info.GetMessage()+"; the environment is not available: "+grants.Explain(err), "; ")
		}
	}
	return info
}

// describeTraffic returns the text that upstream clients show for the traffic of an intercept.
func describeTraffic(spec *commandv1.InterceptSpec) string {
	if spec.GetContainerPort() == 0 && len(spec.GetPodPorts()) == 0 {
		return "no traffic"
	}
	text := "all TCP connections"
	if filter := httpfilter.ShapeOf(spec.GetHeaderFilters(), spec.GetPathFilters()); !filter.IsEmpty() {
		text = "HTTP requests with " + filter.String()
	} else if strings.EqualFold(spec.GetProtocol(), "UDP") {
		text = "all UDP datagrams"
	}
	if spec.GetCatch() != nil {
		return "copies of the HTTP requests that a catch selects"
	}
	if spec.GetWiretap() {
		return "copies of " + text
	}
	return text
}
