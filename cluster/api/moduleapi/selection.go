//go:build linux

package moduleapi

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/fsm"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/view"
	"trivet/internal/errs"
	"trivet/internal/feature"
	"trivet/internal/module/modscope"
	commandv1 "trivet/proto/trivet/command/v1"
	modulev1 "trivet/proto/trivet/module/v1"
)

// A selection is the present meaning of a question.
type selection struct {
	scope *modulev1.Scope
	// nodes has the nodes of its pods that can run modules. unserved says why another cannot.
	nodes    []string
	unserved error
}

func (s selection) answer(row *commandv1.QuestionRow) *modulev1.AskResponse {
	resp := &modulev1.AskResponse{Question: questionToAPI(row)}
	if s.unserved != nil {
		resp.Omission = s.unserved.Error()
	}
	return resp
}

// toScope returns the scope that req names, whatever the caller may see.
func toScope(req *modulev1.AskRequest) *modulev1.Scope {
	return &modulev1.Scope{Namespaces: listIfSet(req.GetNamespace()), Workloads: listIfSet(req.GetWorkload())}
}

func listIfSet(name string) []string {
	if name == "" {
		return nil
	}
	return []string{name}
}

// selectPods returns the part of req that the caller may observe. It fails with NotFound if that has no workload.
func (s *Service) selectPods(ctx context.Context, root *fsm.Root, req *modulev1.AskRequest) (out selection, _ error) {
	wanted := toScope(req)
	if modscope.IsEmpty(wanted) && req.GetPod() == "" {
		return out, errs.Errorf(codes.InvalidArgument, "a module that is not deployed runs only for a workload or a namespace").
			WithHint("add -w WORKLOAD or -n NAMESPACE")
	}
	shows, err := s.requireView(ctx, req)
	if err := cmp.Or(err, s.cfg.Catalog.Ready(ctx)); err != nil {
		return out, err
	}
	out.scope = new(modulev1.Scope)
	for _, key := range s.cfg.Catalog.List(req.GetNamespace()) {
		if !modscope.Includes(wanted, key.Namespace, key.Name) || !shows(key.Namespace, key.Name) {
			continue
		}
		w, _ := s.cfg.Catalog.Get(key.Namespace, key.Name)
		if out.addPods(catalog.Coverage{Root: root, Catalog: s.cfg.Catalog}, w.GetPods(), req.GetPod()) {
			out.scope.Namespaces, out.scope.Workloads = append(out.scope.Namespaces, key.Namespace), append(out.scope.Workloads, key.Name)
		}
	}
	if modscope.IsEmpty(out.scope) {
		return selection{}, errs.Errorf(codes.NotFound, "found no %s", describeRequest(req)).
			WithHint("run `trivet list -A` to see your workloads")
	}
	if req.GetWorkload()+req.GetPod() == "" && shows(req.GetNamespace(), "") {
		out.scope.Workloads = nil // new workloads count from their first event
	}
	for _, names := range []*[]string{&out.scope.Namespaces, &out.scope.Workloads, &out.nodes} {
		*names = slices.Compact(slices.Sorted(slices.Values(*names)))
	}
	return out, nil
}

// requireView returns a function that tells which workloads the caller may observe.
func (s *Service) requireView(ctx context.Context, req *modulev1.AskRequest) (shows func(namespace, workload string) bool, _ error) {
	if roles.Caller(ctx).Role != pki.RoleClient {
		return func(string, string) bool { return true }, nil
	}
	v, err := s.cfg.Access.RequireView(ctx, grants.Caller(ctx), req.GetNamespace(), req.GetWorkload())
	return func(namespace, workload string) bool { return view.Shows(v, namespace, workload) }, err
}

// addPods adds the nodes of a workload's pods, or of the one with the given name. It reports false if that is not among them.
func (s *selection) addPods(coverage catalog.Coverage, pods []*commandv1.Pod, name string) bool {
	found := name == ""
	for _, pod := range pods {
		if name == "" || pod.GetName() == name {
			s.addNode(coverage, pod)
			found = true
		}
	}
	return found
}

func (s *selection) addNode(coverage catalog.Coverage, pod *commandv1.Pod) {
	node, _ := coverage.Root.Node(pod.GetNode())
	switch missing, unserved := node.GetMissingFeatures()[feature.Modules], coverage.CheckPod(pod); {
	case pod.GetNode() == "":
	case unserved != nil:
		s.unserved = unserved
	case !node.GetModules():
		s.unserved = errs.Errorf(codes.FailedPrecondition,
			"modules are disabled on node %s, which runs pod %s", node.GetName(), pod.GetName()).
			WithHint("an administrator can set modules.enabled to true, in the chart or in the nodes' configuration")
	case missing != "":
		s.unserved = errs.New(codes.FailedPrecondition, feature.ReasonMissing,
			"node %s runs pod %s, but %s", node.GetName(), pod.GetName(), missing)
	default:
		s.nodes = append(s.nodes, node.GetName())
	}
}

func describeRequest(req *modulev1.AskRequest) string {
	text := "workload"
	if req.GetPod() != "" {
		text = "pod " + req.GetPod()
	} else if req.GetWorkload() != "" {
		text += " " + req.GetWorkload()
	}
	if req.GetNamespace() != "" {
		text += " in namespace " + req.GetNamespace()
	}
	return text
}
