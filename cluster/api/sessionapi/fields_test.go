//go:build linux

package sessionapi

import (
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/test/kit/fieldtest"
)

func TestInterceptFieldsReachTheCommand(t *testing.T) {
	type request = sessionv1.CreateInterceptRequest
	fieldtest.Conversion[request, commandv1.CreateIntercept]{
		Convert: func(in *request) (*commandv1.CreateIntercept, error) {
			return toCommand(&commandv1.ClientInfo{Name: "alice"}, in), nil
		},
		Samples: []func(*request){
			func(in *request) { in.Ports = append(in.Ports, fieldtest.Fill[sessionv1.PortMapping]()) },
			func(in *request) { in.Ports, in.Catch = nil, nil },
		},
		Unused: []string{"SessionId"}, // selects the session
		Unset: []string{
			// Package sessions sets these from the session and the workload.
			"SessionId", "User", "Parent", "Spec.WorkloadKind", "Spec.PodName", "Spec.WholeService", "Spec.ServiceName",
			"Spec.OnlyServicePods",
			// The state machine resolves the port.
			"Spec.ServiceUid", "Spec.ServiceIps", "Spec.ServicePortName", "Spec.ServicePort", "Spec.Protocol", "Spec.ContainerPort",
			// Only Telepresence clients have these.
			"Spec.Telepresence",
		},
	}.Check(t)
}
