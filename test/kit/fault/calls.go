package fault

import "trivet/test/kit/overlay"

// PanickingIntercept is the name of the intercept whose creation panics in a chaos build.
const PanickingIntercept = "planted-panic"

var callHook = overlay.Patch{
	File: "cluster/api/sessionapi/service.go",
	Old:  "req *sessionv1.CreateInterceptRequest) (*sessionv1.Intercept, error) {",
	New:  `OLD if req.GetName() == "` + PanickingIntercept + `" { panic("planted fault") };`,
}
