//go:build linux

package doctor

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/prototext"

	"trivet/fsm"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestDeletedModuleNeedsNoRepair(t *testing.T) {
	machine, now := fsm.New(fsm.Options{}), time.Now()
	apply := func(text string) (out findings) {
		t.Helper()
		cmd := new(commandv1.Command)
		if err := prototext.Unmarshal([]byte(strings.ReplaceAll(text, "DIGEST", "sha256:"+strings.Repeat("a", 64))), cmd); err != nil {
			t.Fatal(err)
		}
		now = now.Add(time.Second)
		cmd.Version, cmd.Time, cmd.StampedId = fsm.CommandVersion, now.UnixNano(), "r"
		results, err := machine.Apply(fsm.Position{}, &commandv1.Entry{Commands: []*commandv1.Command{cmd}})
		if err != nil || results[0].GetCode() != commandv1.Code_CODE_OK {
			t.Fatalf("%s: %v, %v", text, results, err)
		}
		(&facts{root: machine.Root(), now: now}).checkModules(&out)
		return out
	}
	apply(`put_bundle {module: "m" digest: "DIGEST" size: 1}`)
	apply(`start_rollout {module: "m" digest: "DIGEST"}`)
	if got := apply(`advance_rollout {id: "r" seen_modify_revision: 2 step: STEP_ROLL_BACK}`); len(got) != 1 {
		t.Errorf("after the first rollout has failed: %v, want one finding", got)
	}
	if got := apply(`undeploy_module {name: "m"}`); len(got) != 0 {
		t.Errorf("after the deletion: %v, want no finding", got)
	}
}
