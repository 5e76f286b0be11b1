//go:build linux

package nodeapi

import (
	"errors"
	"testing"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fieldtest"
)

func TestInterceptFieldsReachTheNode(t *testing.T) {
	type command = commandv1.CreateIntercept
	makeValid := func(in *command) {
		in.SessionId, in.Parent = "alice", ""
		s := in.Spec
		s.Namespace, s.Workload, s.PodName, s.ContainerName = "shop", "web", "web-0", "app"
		s.TargetHost, s.Protocol, s.ContainerPort, s.PortIdentifier = "127.0.0.1", "TCP", 8080, "http"
		s.ServiceName, s.OnlyServicePods = "web", true
		s.PodPorts, s.PathFilters = []string{"81:81"}, []string{"/a"}
	}
	fieldtest.Conversion[command, []*nodev1.Intercept]{
		Convert: func(in *command) (*[]*nodev1.Intercept, error) {
			f := newFixture(t)
			cmd := &commandv1.Command{Version: fsm.CommandVersion, Op: &commandv1.Command_CreateIntercept{CreateIntercept: in}}
			results, err := f.Apply(fsm.Position{}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
			if err == nil && results[0].GetCode() != commandv1.Code_CODE_OK {
				err = errors.New(results[0].GetMessage())
			}
			out := listIntercepts(f.Root(), "n")
			return &out, err
		},
		Samples: []func(*command){
			makeValid,
			func(in *command) { makeValid(in); in.Spec.PodName = "" },
			func(in *command) { makeValid(in); in.Spec.OnlyServicePods = false },
			func(in *command) { makeValid(in); in.Spec.Carriers, in.Spec.ContainerPort = false, 80 },
			func(in *command) { makeValid(in); in.Spec.ContainerName, in.Spec.ContainerPort = "", 80 }, // no container declares it
		},
		Unused: []string{
			// The manager acts on these itself.
			"Force", "User", "Parent", "Spec.WorkloadKind", "Spec.WholeService",
			// These lead to the container's port, which is all that a node needs.
			"Spec.NoDefaultPort", "Spec.TryTargetPort",
			"Spec.ServiceUid", "Spec.ServiceIps", "Spec.ServicePortName", "Spec.ServicePort",
			// These are stored only for Telepresence's clients and agents.
			"Spec.Telepresence.MechanismArgs", "Spec.Telepresence.ExtraPorts", "Spec.Telepresence.LocalPorts",
			"Spec.Telepresence.Plaintext", "Spec.Telepresence.Reserved",
		},
		Unset: []string{"Pods", "Bypassing"}, // from the nodes' reports
	}.Check(t)
}
