//go:build linux

package identity

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	commandv1 "trivet/proto/trivet/command/v1"
)

// maxEnvironment limits the environments in one command, in bytes. It leaves room
// for the other fields within the 512 KiB command limit.
const maxEnvironment = 196 << 10

// environments is the plaintext of a ciphertext. It has only the variables of the agent or
// intercept itself, and those of its containers.
type environments = commandv1.AgentInfo

// Seal implements engine.Secrets. It replaces the environments in cmd with
// ciphertext, cloning nested messages rather than modifying them.
func (s *Sealer) Seal(cmd *commandv1.Command) {
	switch op := cmd.GetOp().(type) {
	case *commandv1.Command_ReviewIntercept:
		s.sealReview(cmd, op.ReviewIntercept)
	case *commandv1.Command_ArriveAgent:
		s.sealAgent(cmd, op.ArriveAgent)
	}
}

func (s *Sealer) sealReview(cmd *commandv1.Command, op *commandv1.ReviewIntercept) {
	env := op.GetReview().GetEnvironment()
	if len(env) == 0 {
		return
	}
	op = &commandv1.ReviewIntercept{Review: proto.CloneOf(op.GetReview())}
	op.Review.Environment = nil
	id := op.GetReview().GetId()
	plain := encode(&environments{Environment: env})
	if len(plain) <= maxEnvironment {
		op.SealedEnvironment = s.Ring().Seal(interceptContext(id), plain)
	} else {
		s.recordDrop("intercept", id, len(plain))
		op.Review.EnvironmentError = fmt.Sprintf("omitted: %d bytes exceeds the limit of %d", len(plain), maxEnvironment)
	}
	cmd.Op = &commandv1.Command_ReviewIntercept{ReviewIntercept: op}
}

func (s *Sealer) sealAgent(cmd *commandv1.Command, op *commandv1.ArriveAgent) {
	envs := &environments{Environment: op.GetInfo().GetEnvironment(), Containers: map[string]*commandv1.AgentInfo_ContainerInfo{}}
	for name, c := range op.GetInfo().GetContainers() {
		if len(c.GetEnvironment()) > 0 {
			envs.Containers[name] = &commandv1.AgentInfo_ContainerInfo{Environment: c.GetEnvironment()}
		}
	}
	if len(envs.Environment)+len(envs.Containers) == 0 {
		return
	}
	op = proto.CloneOf(op)
	op.Info.Environment = nil
	for _, c := range op.GetInfo().GetContainers() {
		c.Environment = nil
	}
	plain := encode(envs)
	if len(plain) <= maxEnvironment {
		op.SealedEnvironments = s.Ring().Seal(agentContext(op.GetInfo()), plain)
	} else {
		s.recordDrop("agent", op.GetInfo().GetNamespace()+"/"+op.GetInfo().GetPodName(), len(plain))
	}
	cmd.Op = &commandv1.Command_ArriveAgent{ArriveAgent: op}
}

func (s *Sealer) recordDrop(kind, name string, size int) {
	s.dropped.Add(1)
	s.log.Warn("environment exceeds size limit; omitted", "kind", kind, "name", name, "bytes", size, "limit", maxEnvironment)
}

// The following functions return the associated data that binds a ciphertext to its
// row.
func interceptContext(id string) string { return "intercept/" + id }

func agentContext(a *commandv1.AgentInfo) string {
	return "agent/" + a.GetNamespace() + "/" + a.GetName() + "/" + a.GetPodName()
}

// InterceptEnvironment decrypts the environment of an intercept. The result must be
// shown only to its owner.
func (s *Sealer) InterceptEnvironment(row *commandv1.InterceptRow) (map[string]string, error) {
	if len(row.GetSealedEnvironment()) == 0 {
		return nil, nil
	}
	envs, err := s.open(interceptContext(row.GetId()), row.GetSealedEnvironment())
	return envs.GetEnvironment(), err
}

// ContainerEnvironments decrypts the environments of an agent's pod, by container name.
// The caller must authorize access to them.
func (s *Sealer) ContainerEnvironments(agent *commandv1.SessionRow) (map[string]map[string]string, error) {
	out := make(map[string]map[string]string)
	if len(agent.GetSealedEnvironments()) == 0 {
		return out, nil
	}
	envs, err := s.open(agentContext(agent.GetAgent()), agent.GetSealedEnvironments())
	for name := range agent.GetAgent().GetContainers() {
		out[name] = envs.GetContainers()[name].GetEnvironment()
	}
	return out, err
}

func (s *Sealer) open(context string, sealed []byte) (*environments, error) {
	plain, err := s.Ring().Open(context, sealed)
	if err != nil {
		return nil, err
	}
	envs := new(environments)
	return envs, proto.Unmarshal(plain, envs)
}

// encode is deterministic, so that an agent that arrives again changes nothing.
func encode(envs *environments) []byte {
	plain, _ := proto.MarshalOptions{Deterministic: true}.Marshal(envs) // the engine has encoded the same strings
	return plain
}
