package deployerapi

import (
	"cmp"
	"maps"

	"trivet/fsm"
	"trivet/internal/modbundle"
	"trivet/proto/tricorder/deployer"
	commandv1 "trivet/proto/trivet/command/v1"
)

// ask has the agent say whether it could run what rollouts are about to bring. Its answers
// come under the ids of the rollouts, so that they are not taken for those to orders.
func (a *agent) ask(root *fsm.Root) error {
	for m := range root.Modules {
		rollout, due := root.PendingPreflight(m.GetName(), a.node)
		if !due {
			continue
		}
		if a.published != nil {
			if err := a.foresee(rollout); err != nil {
				return err
			}
			continue
		}
		if !a.startPreflight(root, rollout.GetId()) {
			continue
		}
		req, err := deploy(root, rollout.GetId(), m.GetName(), rollout.GetToDigest(), modbundle.Assignment{Check: true})
		if err != nil {
			return err
		}
		if err := a.stream.Send(req); err != nil {
			return err
		}
	}
	return nil
}

// startPreflight records a check as sent. It returns false if it already was.
func (a *agent) startPreflight(root *fsm.Root, rollout string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if _, sent := a.asked[rollout]; sent {
		return false
	}
	maps.DeleteFunc(a.asked, func(id string, finished bool) bool {
		_, exists := root.Rollout(id)
		return finished && !exists
	})
	a.asked[rollout] = false
	return true
}

// finishPreflight records the response to a check. It returns false if id does
// not identify one.
func (a *agent) finishPreflight(id string) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	_, sent := a.asked[id]
	if sent {
		a.asked[id] = true
	}
	return sent
}

// checked is the answer to ask.
func checked(node string, r *deployer.DeployModuleResp) *commandv1.Command {
	problem := ""
	if r.GetState() == deployer.ModuleInstanceState_FAILED {
		problem = cmp.Or(r.GetDesc(), "it does not say why")
	}
	return &commandv1.Command{Op: &commandv1.Command_ReportPreflight{ReportPreflight: &commandv1.ReportPreflight{
		Rollout: r.GetModuleId(), Node: node, Problem: problem,
	}}}
}
