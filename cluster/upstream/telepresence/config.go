//go:build linux

package telepresence

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/emptypb"
	"sigs.k8s.io/yaml"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// GetClientConfig returns the operator-provided client configuration. It requires
// no session.
func (s *Service) GetClientConfig(ctx context.Context, _ *emptypb.Empty) (*manager.CLIConfig, error) {
	root, err := s.read(ctx)
	if err != nil {
		return nil, err
	}
	row, _ := root.Config(settings.KeyClientConfig)
	var managed []string
	if c := roles.Confined(ctx); c != nil && !c.AllowsAll() {
		managed = c.Namespaces
	}
	text, err := completeClientConfig(row.GetValue(), managed)
	if err != nil {
		return nil, errs.Errorf(codes.FailedPrecondition, "%s is not a YAML mapping: %w", settings.KeyClientConfig, err).
			WithHint("correct it with `trivet admin set %s @FILE`", settings.KeyClientConfig)
	}
	return &manager.CLIConfig{ConfigYaml: text}, nil
}

// completeClientConfig returns text as a mapping, because an empty document zeroes an
// upstream client's defaults. It defaults cluster.mappedNamespaces to managed, without
// which a user who may not list namespaces sees no workloads.
func completeClientConfig(text []byte, managed []string) ([]byte, error) {
	var config map[string]any
	if err := yaml.Unmarshal(text, &config); err != nil {
		return nil, err
	}
	if config == nil {
		config, text = make(map[string]any), []byte("{}\n")
	}
	cluster, ok := config["cluster"].(map[string]any)
	if len(managed) == 0 || cluster["mappedNamespaces"] != nil {
		return text, nil
	}
	if !ok {
		cluster = make(map[string]any)
	}
	cluster["mappedNamespaces"], config["cluster"] = managed, cluster
	return yaml.Marshal(config)
}

// GetTelepresenceAPI returns the port of the API for applications, or 0 if it is disabled.
func (s *Service) GetTelepresenceAPI(context.Context, *emptypb.Empty) (*manager.TelepresenceAPIInfo, error) {
	return &manager.TelepresenceAPIInfo{Port: int32(s.cfg.Sessions.APIPort())}, nil
}

// GetAgentImageFQN fails like a Telepresence manager without an injector. Nodes run
// the agents, so there is no image.
func (s *Service) GetAgentImageFQN(context.Context, *emptypb.Empty) (*manager.AgentImageFQN, error) {
	return nil, errs.Errorf(codes.Unavailable,
		"there is no agent image: trivet injects no sidecars, and its nodes intercept pods as they are")
}

// GetKnownWorkloadKinds returns the supported kinds. Like Telepresence, it ignores
// the session.
func (s *Service) GetKnownWorkloadKinds(context.Context, *manager.SessionInfo) (*manager.KnownWorkloadKinds, error) {
	return &manager.KnownWorkloadKinds{Kinds: []manager.WorkloadInfo_Kind{
		manager.WorkloadInfo_DEPLOYMENT, manager.WorkloadInfo_REPLICASET, manager.WorkloadInfo_STATEFULSET, manager.WorkloadInfo_ROLLOUT,
	}}, nil
}

// GetLogs explains why it returns no logs. The Telepresence manager returns none either.
func (s *Service) GetLogs(context.Context, *manager.GetLogsRequest) (*manager.LogsResponse, error) {
	return &manager.LogsResponse{
		PodLogs: map[string]string{}, PodYaml: map[string]string{},
		ErrMsg: "GetLogs is deprecated, and trivet's logs concern all namespaces; ask an operator for them",
	}, nil
}

// errNoCloud refuses the following RPCs.
var errNoCloud = errs.Errorf(codes.Unimplemented, "trivet has no Ambassador Cloud, and so no licenses or preview URLs")

// GetLicense is not implemented.
func (s *Service) GetLicense(context.Context, *emptypb.Empty) (*manager.License, error) {
	return nil, errNoCloud
}

// CanConnectAmbassadorCloud is not implemented.
func (s *Service) CanConnectAmbassadorCloud(context.Context, *emptypb.Empty) (*manager.AmbassadorCloudConnection, error) {
	return nil, errNoCloud
}

// GetCloudConfig is not implemented.
func (s *Service) GetCloudConfig(context.Context, *emptypb.Empty) (*manager.AmbassadorCloudConfig, error) {
	return nil, errNoCloud
}

// UpdateIntercept is not implemented.
func (s *Service) UpdateIntercept(context.Context, *manager.UpdateInterceptRequest) (*manager.InterceptInfo, error) {
	return nil, errNoCloud
}

// sidecar is the configuration format of upstream agents.
type sidecar struct {
	AgentName    string             `json:"agentName"`
	Namespace    string             `json:"namespace"`
	WorkloadName string             `json:"workloadName"`
	WorkloadKind string             `json:"workloadKind"`
	ManagerHost  string             `json:"managerHost,omitempty"`
	ManagerPort  int                `json:"managerPort,omitempty"`
	APIPort      uint16             `json:"apiPort,omitempty"`
	Containers   []sidecarContainer `json:"containers"`
}

type sidecarContainer struct {
	Name       string             `json:"name"`
	EnvPrefix  string             `json:"envPrefix"`
	MountPoint string             `json:"mountPoint"`
	Intercepts []sidecarIntercept `json:"intercepts"`
}

type sidecarIntercept struct {
	ContainerPortName string `json:"containerPortName,omitempty"`
	ServiceName       string `json:"serviceName,omitempty"`
	ServiceUID        string `json:"serviceUID,omitempty"`
	TargetPortNumeric bool   `json:"targetPortNumeric,omitempty"`
	ServicePortName   string `json:"servicePortName,omitempty"`
	ServicePort       int32  `json:"servicePort,omitempty"`
	Protocol          string `json:"protocol"`
	ContainerPort     int32  `json:"containerPort"`
	AgentPort         int    `json:"agentPort"`
}

// Telepresence agent defaults.
const (
	firstAgentPort  = 9900
	agentMountPoint = "/tel_app_mounts"
)

// GetAgentConfig returns an upstream agent's configuration for a workload.
func (s *Service) GetAgentConfig(ctx context.Context, req *manager.AgentConfigRequest) (*manager.AgentConfigResponse, error) {
	sess, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	if _, err := s.read(ctx); err != nil {
		return nil, err
	}
	ns := cmp.Or(req.GetNamespace(), sess.GetClient().GetNamespace())
	if err := s.cfg.Sessions.Require(ctx, sess, ns, "", grants.List); err != nil {
		return nil, err
	}
	target, err := s.cfg.Sessions.ResolveWorkload(ctx, ns, req.GetName())
	if err != nil {
		return nil, err
	}
	row, ok := s.cfg.Catalog.Get(ns, target.Workload.GetName())
	if !ok {
		return nil, workloadNotFound(ns, req.GetName())
	}
	data, err := yaml.Marshal(s.sidecar(row))
	if err != nil {
		return nil, fmt.Errorf("encode agent configuration: %w", err)
	}
	return &manager.AgentConfigResponse{Data: data}, nil
}

func workloadNotFound(ns, name string) error {
	return errs.New(codes.NotFound, "WORKLOAD_NOT_FOUND", "Workload %s.%s not found", name, ns).
		WithHint("run `trivet list` to list workloads")
}

func (s *Service) sidecar(row *commandv1.WorkloadRow) sidecar {
	out := sidecar{AgentName: row.GetName(), Namespace: row.GetNamespace(), WorkloadName: row.GetName(), WorkloadKind: row.GetKind()}
	out.ManagerHost, out.ManagerPort = s.cfg.Endpoint.Host, s.cfg.Endpoint.Port
	out.APIPort = s.cfg.Sessions.APIPort()
	containers := slices.DeleteFunc(slices.Clone(row.GetKubernetes().GetContainers()), (*commandv1.Container).GetInjected)
	if len(containers) == 0 && len(row.GetPods()) > 0 {
		containers = row.GetPods()[0].GetContainers() // all pods have the same
	}
	ports, agentPorts := fsm.ListPorts(row), make(map[string]int)
	for i, c := range containers {
		sc := sidecarContainer{Name: c.GetName(), EnvPrefix: envPrefix(i), MountPoint: agentMountPoint + "/" + c.GetName()}
		for _, p := range ports {
			if cmp.Or(p.Container, containers[0].GetName()) != c.GetName() {
				continue
			}
			key := fmt.Sprint(p.Port.GetPort(), p.Port.GetProtocol())
			agentPorts[key] = cmp.Or(agentPorts[key], firstAgentPort+len(agentPorts))
			in := sidecarIntercept{
				ContainerPortName: p.Port.GetName(),
				ContainerPort:     p.Port.GetPort(),
				Protocol:          p.Port.GetProtocol(),
				AgentPort:         agentPorts[key],
				ServiceName:       p.Service.GetName(),
				ServiceUID:        p.Service.GetUid(),
				ServicePortName:   p.ServicePort.GetName(),
				ServicePort:       p.ServicePort.GetPort(),
				TargetPortNumeric: p.Service != nil && p.ServicePort.GetTarget() != p.Port.GetName(),
			}
			if row.GetKubernetes() == nil {
				in.ServiceName, in.ServicePortName, in.ServicePort = row.GetName(), in.ContainerPortName, in.ContainerPort
			}
			sc.Intercepts = append(sc.Intercepts, in)
		}
		out.Containers = append(out.Containers, sc)
	}
	return out
}

// envPrefix is "A_" for the first container, "B_" for the next.
func envPrefix(i int) string {
	if i < 26 {
		return string(rune('A'+i)) + "_"
	}
	return envPrefix(i/26 - 1)[:1] + envPrefix(i%26)
}
