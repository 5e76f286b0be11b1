package deployerapi

import (
	"cmp"

	"trivet/fsm"
	"trivet/internal/modbundle"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

// ask has the agent say whether it could run what rollouts are about to bring. Its answers
// come under the ids of the rollouts, so that they are not taken for those to orders.
func (a *agent) ask(root *fsm.Root) error {
	for m := range root.Modules {
		rollout, due := root.CheckFor(m.GetName(), a.node)
		if !due || a.wasAsked(rollout.GetId()) {
			continue
		}
		if a.published != nil {
			if err := a.foresee(rollout); err != nil {
				return err
			}
			continue
		}
		req, err := deploy(root, rollout.GetId(), m.GetName(), rollout.GetToDigest(), modbundle.Assignment{Check: true})
		if err != nil {
			return err
		}
		a.mu.Lock()
		a.asked[rollout.GetId()] = true
		a.mu.Unlock()
		if err := a.stream.Send(req); err != nil {
			return err
		}
	}
	return nil
}

func (a *agent) wasAsked(rollout string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.asked[rollout]
}

// checked is the answer to ask.
func checked(node string, r *deployer.DeployModuleResp) *commandv1.Command {
	problem := ""
	if r.GetState() == deployer.ModuleInstanceState_FAILED {
		problem = cmp.Or(r.GetDesc(), "it does not say why")
	}
	return &commandv1.Command{Op: &commandv1.Command_ReportCheck{ReportCheck: &commandv1.ReportCheck{
		Rollout: r.GetModuleId(), Node: node, Problem: problem,
	}}}
}
