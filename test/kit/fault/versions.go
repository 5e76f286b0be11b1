package fault

import "trivet/test/kit/overlay"

// OlderBuild and NewerBuild are the two sides of a rolling upgrade. The first lacks the operation DeleteConfig,
// which the second introduces in the next command version.
var (
	OlderBuild = []overlay.Patch{{File: "fsm/ops.go", Old: "reflect.TypeFor[*commandv1.Command_DeleteConfig]", New: "// OLD"}}
	NewerBuild = []overlay.Patch{
		{File: "fsm/ops.go", Old: "const CommandVersion uint32 =", New: "OLD 1 +"},
		{File: "fsm/ops.go", Old: "1, (*commandv1.Command).GetDeleteConfig", New: "CommandVersion, (*commandv1.Command).GetDeleteConfig"},
	}
)
