//go:build linux

package identity

import (
	"bytes"
	"log/slog"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	"trivet/fsm"
	"trivet/internal/auth/provision"
	"trivet/internal/auth/seal"
	commandv1 "trivet/proto/trivet/command/v1"
	"trivet/test/kit/errtest"
)

func newSealer(t *testing.T) *Sealer {
	t.Helper()
	ring, err := seal.New()
	if err != nil {
		t.Fatal(err)
	}
	return NewSealer(ring, t.TempDir(), fsm.New(fsm.Options{}).Root, slog.New(slog.DiscardHandler))
}

func TestSeal(t *testing.T) {
	t.Parallel()
	s := newSealer(t)
	env := map[string]string{"PASSWORD": "canary"}
	for name, cmd := range map[string]*commandv1.Command{
		"review": {Op: &commandv1.Command_ReviewIntercept{ReviewIntercept: &commandv1.ReviewIntercept{
			Review: &commandv1.Review{Id: "s:one", Environment: env},
		}}},
		"agent": {Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{Info: &commandv1.AgentInfo{
			Name: "echo", Environment: env, Containers: map[string]*commandv1.AgentInfo_ContainerInfo{"app": {Environment: env, MountPoint: "/m"}},
		}}}},
	} {
		given := cmd.GetOp()
		before := proto.CloneOf(cmd)
		s.Seal(cmd)
		raw, err := proto.Marshal(cmd)
		if err != nil || bytes.Contains(raw, []byte("canary")) {
			t.Errorf("%s: sealed command contains the secret (err = %v)", name, err)
		}
		if d := proto.Equal(before, &commandv1.Command{Op: given}); !d {
			t.Errorf("%s: Seal modified the caller's message", name)
		}
		sealed := proto.CloneOf(cmd)
		s.Seal(cmd)
		if !proto.Equal(sealed, cmd) {
			t.Errorf("%s: Seal is not idempotent", name)
		}
		again := before
		s.Seal(again)
		if !proto.Equal(sealed, again) {
			t.Errorf("%s: Seal is not deterministic", name)
		}
	}
}

func TestOpenEnvironment(t *testing.T) {
	t.Parallel()
	s := newSealer(t)
	env := map[string]string{"A": "1"}
	cmd := &commandv1.Command{Op: &commandv1.Command_ReviewIntercept{ReviewIntercept: &commandv1.ReviewIntercept{
		Review: &commandv1.Review{Id: "s:one", Environment: env},
	}}}
	s.Seal(cmd)
	sealed := cmd.GetReviewIntercept().GetSealedEnvironment()
	got, err := s.InterceptEnvironment(&commandv1.InterceptRow{Id: "s:one", SealedEnvironment: sealed})
	if d := cmp.Diff(env, got); err != nil || d != "" {
		t.Errorf("%v\n%s", err, d)
	}
	if _, err := s.InterceptEnvironment(&commandv1.InterceptRow{Id: "s:two", SealedEnvironment: sealed}); !errtest.Is(err, "DATA_LOSS: open sealed data") {
		t.Errorf("decrypting in another row = %v, want ReasonDamaged", err)
	}
	if _, err := newSealer(t).InterceptEnvironment(&commandv1.InterceptRow{
		Id: "s:one", SealedEnvironment: sealed,
	}); !errtest.Is(err, "FAILED_PRECONDITION: has no seal key") {
		t.Errorf("decrypting with another keyring = %v, want ReasonUnknownKey", err)
	}
	info := &commandv1.AgentInfo{
		Namespace: "default", Name: "echo", PodName: "echo-0", Environment: map[string]string{"A": "2"},
		Containers: map[string]*commandv1.AgentInfo_ContainerInfo{"": {Environment: map[string]string{"A": "3"}}, "app": {Environment: env}},
	}
	cmd = &commandv1.Command{Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{Info: info}}}
	s.Seal(cmd)
	op := cmd.GetArriveAgent()
	agent, err := s.openAgentInfo(&commandv1.SessionRow{Agent: op.GetInfo(), SealedEnvironments: op.GetSealedEnvironments()})
	if err != nil || !proto.Equal(info, agent) {
		t.Errorf("got %v, %v; want %v", agent, err, info)
	}
}

func TestIssuingFile(t *testing.T) {
	t.Parallel()
	for _, bad := range []string{"", "x", "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n"} {
		if _, err := provision.DecodeSealedCA([]byte(bad)); err == nil {
			t.Errorf("%q was read", bad)
		}
	}
}

// openAgentInfo returns the agent in row with its environments decrypted.
func (s *Sealer) openAgentInfo(row *commandv1.SessionRow) (*commandv1.AgentInfo, error) {
	if len(row.GetSealedEnvironments()) == 0 {
		return row.GetAgent(), nil
	}
	envs, err := s.open(agentContext(row.GetAgent()), row.GetSealedEnvironments())
	if err != nil {
		return nil, err
	}
	out := proto.CloneOf(row.GetAgent())
	out.Environment = envs.GetEnvironment()
	for name, c := range out.GetContainers() {
		c.Environment = envs.GetContainers()[name].GetEnvironment()
	}
	return out, nil
}
