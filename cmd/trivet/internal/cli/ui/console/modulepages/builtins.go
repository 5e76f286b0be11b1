package modulepages

import (
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/output/render"
	"trivet/modules"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// loadBuiltins returns the built-in modules, sorted by name.
var loadBuiltins = sync.OnceValues(modules.List)

// A modulesView is the data of modules.html.
type modulesView struct {
	List      console.List[modview.Module]
	Questions []modview.Module
	Builtins  []builtin
}

type builtin struct {
	Name, Description string
	// State is that of the cluster's module with this name, or "undeployed".
	State string
}

func loadModules(r *console.Request) (any, error) {
	res, err := modulesvc.NewModulesClient(r.Pool).List(r.Context(), new(modulev1.ListRequest))
	if err != nil {
		return nil, err
	}
	all := render.Map(res.GetModules(), modview.NewModule)
	v := modulesView{List: console.Paginate(r, all, func(m modview.Module) string { return m.Name + " " + m.State + " " + m.Rollout })}
	v.Questions = render.Map(res.GetQuestions(), modview.NewQuestion)
	manifests, err := loadBuiltins()
	for _, b := range manifests {
		entry := builtin{b.Name, b.Description, "undeployed"}
		for _, m := range all {
			if m.Name == entry.Name {
				entry.State = m.State
			}
		}
		v.Builtins = append(v.Builtins, entry)
	}
	return v, err
}

// deployBuiltin starts the rollout of a built-in module with its default parameters, or restarts
// a stopped one as it was. It does not replace a deployed module, which may have other parameters or nodes.
func deployBuiltin(r *console.Request) (console.Result, error) {
	name := r.PathValue("name")
	b, err := modules.Bundle(name)
	if err != nil {
		return console.Result{}, err
	}
	req := &modulev1.DeployRequest{Name: name}
	m, err := getModule(r)
	switch {
	case err != nil && errs.Code(err) != codes.NotFound:
		return console.Result{}, err
	case m.GetDeployed() || modview.InProgress(m.GetRollout()):
		return console.Result{}, errs.Errorf(codes.AlreadyExists, "module %s is already %s", name, modview.NewModule(m).State).
			WithHint("see its page under Modules")
	}
	if m.GetDigest() == "" {
		raw, err := b.Pack()
		if err != nil {
			return console.Result{}, err
		}
		if err := modview.Push(r.Context(), r.Pool, raw, nil); err != nil {
			return console.Result{}, err
		}
		req.Digest = modbundle.DigestOf(raw).String()
	}
	_, err = modulesvc.NewModulesClient(r.Pool).Deploy(r.Context(), req)
	// The rollout's page shows whether it succeeds.
	return console.Result{Message: "Started the rollout of " + name, Location: r.Link("modules", name)}, err
}
