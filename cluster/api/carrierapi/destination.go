//go:build linux

package carrierapi

import (
	"cmp"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A destination is the current meaning of a port-forward request.
type destination struct {
	// workload is the subject of authorization. It has the requested name if nothing matches.
	workload *carrierv1.Workload
	// pods has no grants yet. If it is empty, err is the cause.
	pods []*carrierv1.GrantedPod
	err  error
	// target is zero if nothing matches.
	target catalog.Target
	// declared has the containers that have not been created in the only pod.
	declared []*carrierv1.DeclaredContainer
	// declaredPod is the pod that declared describes, or nil for the workload's template.
	declaredPod *commandv1.Pod
	// substitute is the workload of the only pod, if that is not the requested workload.
	substitute string
}

// findDestination resolves a reference to its best pods: the ready ones, if there are any.
func (s *Service) findDestination(w *carrierv1.Workload, ports []string) destination {
	target, err := s.cfg.Catalog.Find(w.GetNamespace(), w.GetName())
	row := target.Workload
	ref, _ := catalog.ParseRef(w.GetName()) // Find reports the error
	d := destination{
		workload: &carrierv1.Workload{Namespace: w.GetNamespace(), Name: cmp.Or(fsm.ObjectName(row), ref.Name)},
		err:      err,
		target:   target,
	}
	if err != nil {
		return d
	}
	mapped := make(map[string]string)
	for _, port := range ports {
		mapped[port], err = fsm.ForwardedPort(row, target.Service, port)
		if err != nil {
			d.err = errs.Errorf(codes.InvalidArgument, "%w", err).WithHint("run `trivet list` to see the ports")
			return d
		}
	}
	coverage := catalog.Coverage{Root: s.cfg.Core.Root(), Catalog: s.cfg.Catalog}
	candidates := catalog.Target{Workload: row, Service: target.Service, Pod: target.Pod}.Pods()
	candidates = catalog.SortPods(candidates, s.cfg.NodeConnected)
	if err := coverage.CheckPods(candidates); err != nil {
		d.err = err
		return d
	}
	pods := listBestPods(slices.DeleteFunc(candidates, func(pod *commandv1.Pod) bool { return coverage.CheckPod(pod) != nil }))
	if len(pods) > 0 && pods[0].GetPhase() == commandv1.PodPhase_POD_PHASE_UNREADY {
		// Nodes describe only the containers that exist, so pods that have all of them are better.
		incomplete := func(pod *commandv1.Pod) bool { return len(s.listDeclared(row, pod)) > 0 }
		if complete := slices.DeleteFunc(slices.Clone(pods), incomplete); len(complete) > 0 {
			pods = complete
		} else {
			pods, d.declaredPod, d.declared = pods[:1], pods[0], fillFields(s.listDeclared(row, pods[0]), pods[0])
		}
	}
	for _, pod := range pods {
		d.pods = append(d.pods, &carrierv1.GrantedPod{
			Name: pod.GetName(), Uid: pod.GetUid(), Node: pod.GetNode(), Ports: mapped, Ips: listAddresses(pod),
			DefaultContainer: fsm.DefaultContainer(row, target.Service, pod),
		})
	}
	switch {
	case len(pods) > 0:
	case target.Pod != "":
		d.err = errs.New(codes.NotFound, fsm.ReasonWorkloadNotFound, "pod %s/%s is not running", row.GetNamespace(), target.Pod).
			WithHint("see why with `kubectl -n %s describe pod %s`, or name the workload %s", row.GetNamespace(), target.Pod, row.GetName())
	default:
		d.err = errs.New(codes.NotFound, fsm.ReasonWorkloadNotFound, "workload %s/%s has no pods that are running",
			row.GetNamespace(), row.GetName()).
			WithHint("run `trivet list` to see the workloads")
	}
	return d
}

// listBestPods returns up to maxGrantedPods of candidates, all in the best phase.
func listBestPods(candidates []*commandv1.Pod) (pods []*commandv1.Pod) {
	best := commandv1.PodPhase_POD_PHASE_TERMINATING
	for _, pod := range candidates {
		if pod.GetPhase() > best {
			continue
		}
		if pod.GetPhase() < best {
			best, pods = pod.GetPhase(), nil
		}
		if len(pods) < maxGrantedPods {
			pods = append(pods, pod)
		}
	}
	return pods
}

// toResponse returns d without grants. A missing destination does not end the stream,
// because a rollout may bring it back.
func (d destination) toResponse() *carrierv1.WatchPodGrantsResponse {
	if d.err != nil {
		return &carrierv1.WatchPodGrantsResponse{Problem: ToProblem(errs.From(d.err))}
	}
	return proto.CloneOf(&carrierv1.WatchPodGrantsResponse{
		Pods:               d.pods,
		SubstituteWorkload: d.substitute,
		StartCommand:       catalog.StartCommand(d.target.Workload),
	})
}

// listAddresses allows for a pod from a node's file, which has only a primary address.
func listAddresses(pod *commandv1.Pod) []string {
	if len(pod.GetIps()) == 0 && pod.GetIp() != "" {
		return []string{pod.GetIp()}
	}
	return pod.GetIps()
}
