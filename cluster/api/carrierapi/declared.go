//go:build linux

package carrierapi

import (
	"context"
	"maps"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/tunnel/carrier"
)

// maxSubstitutes bounds the authorization checks in the search for a substitute pod.
const maxSubstitutes = 64

func (s *Service) listDeclared(w *commandv1.WorkloadRow, pod *commandv1.Pod) []*carrierv1.DeclaredContainer {
	if authority, ok := s.cfg.Catalog.(catalog.Authority); ok {
		return authority.Declared(w, pod)
	}
	return nil
}

// fillFields returns containers with the fields of the downward API that depend on the placement of pod.
func fillFields(containers []*carrierv1.DeclaredContainer, pod *commandv1.Pod) (out []*carrierv1.DeclaredContainer) {
	values := map[string]string{
		"spec.nodeName": pod.GetNode(),
		"status.podIP":  pod.GetIp(),
		"status.podIPs": strings.Join(pod.GetIps(), ","),
	}
	for _, c := range containers {
		c = proto.CloneOf(c)
		out = append(out, c)
		for _, v := range c.GetVariables() {
			if value := values[v.GetField()]; value != "" {
				v.Source = &carrierv1.DeclaredVariable_Value{Value: value}
			}
		}
	}
	return out
}

// listSubstitutes returns a ready pod of up to maxSubstitutes workloads of a namespace.
func (s *Service) listSubstitutes(namespace string) (substitutes []catalog.Placement) {
	root := s.cfg.Core.Root()
	usable := func(p *commandv1.Pod) bool {
		served := catalog.Coverage{Root: root, Catalog: s.cfg.Catalog}.CheckPod(p) == nil
		return served && catalog.IsReady(p) && !p.GetHostNetwork() && !root.IsDrained(p.GetNode())
	}
	for _, key := range s.cfg.Catalog.List(namespace) {
		w, _ := s.cfg.Catalog.Get(key.Namespace, key.Name)
		if i := slices.IndexFunc(w.GetPods(), usable); i >= 0 {
			substitutes = append(substitutes, catalog.Placement{
				Key: catalog.Key{Namespace: namespace, Name: fsm.ObjectName(w)},
				Pod: w.GetPods()[i],
			})
		}
		if len(substitutes) == maxSubstitutes {
			break
		}
	}
	return substitutes
}

// substitutePod gives a workload without a running pod the network of another pod in its namespace,
// from which sub may connect. It returns any other destination unchanged.
func (s *Service) substitutePod(ctx context.Context, sub grants.Subject, d destination) destination {
	row := d.target.Workload
	if len(d.pods) > 0 || d.target.Pod != "" || row == nil {
		return d
	}
	for _, substitute := range s.listSubstitutes(row.GetNamespace()) {
		name, pod := substitute.Name, substitute.Pod
		// An undecided check passes, because AdmitPodStream checks each use.
		needed := grants.Request{Namespace: substitute.Namespace, Workload: name, Verb: grants.Connect}
		if grants.IsDenied(s.cfg.Access.Check(ctx, sub, needed)) {
			continue
		}
		d.pods = []*carrierv1.GrantedPod{{
			Name: pod.GetName(), Uid: pod.GetUid(), Node: pod.GetNode(), Ips: listAddresses(pod),
			DefaultContainer: fsm.DefaultContainer(row, d.target.Service, nil),
		}}
		d.substitute, d.declared, d.err = name, fillFields(s.listDeclared(row, nil), pod), nil
		return d
	}
	d.err = errs.New(codes.NotFound, fsm.ReasonWorkloadNotFound,
		"workload %s/%s has no replicas, and the namespace has no other ready pod that you may connect from",
		row.GetNamespace(), row.GetName()).
		WithHint("start a pod of this or any other workload in the namespace")
	return d
}

// revealDeclared adds d.declared to resp, without the parts that sub may not read. It adds nothing
// unless sub holds the verb env.
func (s *Service) revealDeclared(ctx context.Context, sub grants.Subject, d destination, resp *carrierv1.WatchPodGrantsResponse) error {
	w := d.workload
	if err := s.cfg.Access.Check(ctx, sub, toRequest(w, string(grants.Env))); grants.IsDenied(err) {
		return nil
	} else if err != nil {
		return err
	}
	root := s.cfg.Core.Root()
	excluded, _ := root.Config(settings.KeyExcludedEnvironment)
	env := &carrierv1.DeclaredEnvironment{
		ExcludedVariables: settings.Excluded(excluded.GetValue()),
		WithheldVariables: root.PolicyFor(sub.Identity, w.GetNamespace(), w.GetName()).GetWithheldEnvironment(),
	}
	if authority, ok := s.cfg.Catalog.(catalog.Authority); ok {
		variables, complete := authority.ServiceVariables(d.target.Workload, d.declaredPod)
		maps.DeleteFunc(variables, func(name, _ string) bool { return carrier.IsWithheld(name, env) })
		env.ServiceVariables, env.ServicesOmitted = variables, !complete
	}
	resp.DeclaredEnvironment = env
	for _, c := range d.declared {
		c = proto.CloneOf(c)
		c.Variables = slices.DeleteFunc(c.Variables, func(v *carrierv1.DeclaredVariable) bool {
			// An entry of envFrom has no value, and its name is a prefix. The client withholds its keys.
			isEnvFrom := v.GetKey() == "" && v.GetConfigMap()+v.GetSecret() != ""
			return !isEnvFrom && carrier.IsWithheld(v.GetName(), env)
		})
		resp.Declared = append(resp.Declared, c)
	}
	s.cfg.Access.Audit(sub, audit.Event{
		Action:  "workload.env",
		Subject: w.GetNamespace() + "/" + w.GetName(),
		Detail:  "from the specification",
	})
	return nil
}
