//go:build linux

package identity

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"trivet/internal/auth/seal"
	commandv1 "trivet/proto/trivet/command/v1"
)

// maxEnvironment limits the environments in one command, in bytes. It leaves room
// for the other fields within the 512 KiB command limit.
const maxEnvironment = 192 << 10

// environments maps container names to variables. The empty name holds the
// environment of the agent or intercept itself.
type environments map[string]map[string]string

// Seal implements engine.Secrets. It replaces the environments in cmd with
// ciphertext, cloning nested messages rather than modifying them.
func (s *Sealer) Seal(cmd *commandv1.Command) {
	switch op := cmd.GetOp().(type) {
	case *commandv1.Command_ReviewIntercept:
		s.sealReview(cmd, op.ReviewIntercept)
	case *commandv1.Command_ArriveAgent:
		s.sealAgent(cmd, op.ArriveAgent)
	case *commandv1.Command_ReportWorkloads:
		s.sealReport(cmd, op.ReportWorkloads)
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
	plain := encode(environments{"": env})
	if len(plain) <= maxEnvironment {
		op.SealedEnvironment = s.Ring().Seal(interceptContext(id), plain)
	} else {
		s.recordDrop("intercept", id, len(plain))
		op.Review.EnvironmentError = fmt.Sprintf("omitted: %d bytes exceeds the limit of %d", len(plain), maxEnvironment)
	}
	cmd.Op = &commandv1.Command_ReviewIntercept{ReviewIntercept: op}
}

func (s *Sealer) sealAgent(cmd *commandv1.Command, op *commandv1.ArriveAgent) {
	envs := make(environments)
	if env := op.GetInfo().GetEnvironment(); len(env) > 0 {
		envs[""] = env
	}
	for name, c := range op.GetInfo().GetContainers() {
		if len(c.GetEnvironment()) > 0 {
			// The prefix avoids a collision if a peer sends an empty container name.
			envs["/"+name] = c.GetEnvironment()
		}
	}
	if len(envs) == 0 {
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

func (s *Sealer) sealReport(cmd *commandv1.Command, op *commandv1.ReportWorkloads) {
	has := func(c *commandv1.Container) bool { return len(c.GetEnvironment()) > 0 }
	if !slices.ContainsFunc(op.GetWorkloads(), func(w *commandv1.WorkloadReport) bool {
		return slices.ContainsFunc(w.GetPods(), func(p *commandv1.Pod) bool { return slices.ContainsFunc(p.GetContainers(), has) })
	}) {
		return
	}
	op = proto.CloneOf(op)
	remaining := maxEnvironment
	ring := s.Ring()
	for _, w := range op.GetWorkloads() {
		for _, p := range w.GetPods() {
			for _, c := range p.GetContainers() {
				if !has(c) {
					continue
				}
				plain := encode(environments{"": c.GetEnvironment()})
				c.Environment = nil
				remaining -= len(plain) + seal.Overhead
				if remaining < 0 {
					s.recordDrop("container", w.GetNamespace()+"/"+p.GetName()+"/"+c.GetName(), len(plain))
					continue
				}
				c.SealedEnvironment = ring.Seal(containerContext(w.GetNamespace(), w.GetName(), p.GetUid(), c.GetName()), plain)
			}
		}
	}
	cmd.Op = &commandv1.Command_ReportWorkloads{ReportWorkloads: op}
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

func containerContext(namespace, workload, pod, container string) string {
	return "container/" + namespace + "/" + workload + "/" + pod + "/" + container
}

// InterceptEnvironment decrypts the environment of an intercept. The result must be
// shown only to its owner.
func (s *Sealer) InterceptEnvironment(row *commandv1.InterceptRow) (map[string]string, error) {
	if len(row.GetSealedEnvironment()) == 0 {
		return nil, nil
	}
	envs, err := s.open(interceptContext(row.GetId()), row.GetSealedEnvironment())
	return envs[""], err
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
		out[name] = envs["/"+name]
	}
	return out, err
}

func (s *Sealer) open(context string, sealed []byte) (environments, error) {
	plain, err := s.Ring().Open(context, sealed)
	if err != nil {
		return nil, err
	}
	return decode(plain)
}

// encode serializes envs deterministically, as counts and length-prefixed strings
// in sorted order.
func encode(envs environments) []byte {
	var out []byte
	text := func(s string) {
		out = binary.AppendUvarint(out, uint64(len(s)))
		out = append(out, s...)
	}
	out = binary.AppendUvarint(out, uint64(len(envs)))
	for _, name := range slices.Sorted(maps.Keys(envs)) {
		text(name)
		env := envs[name]
		out = binary.AppendUvarint(out, uint64(len(env)))
		for _, key := range slices.Sorted(maps.Keys(env)) {
			text(key)
			text(env[key])
		}
	}
	return out
}

var errTruncated = errors.New("sealed environment is truncated")

// decode is the inverse of encode.
func decode(data []byte) (environments, error) {
	number := func() (uint64, error) {
		n, size := binary.Uvarint(data)
		// Every number is a length or a count, so it cannot exceed the size of the input.
		if size <= 0 || n > uint64(len(data)) {
			return 0, errTruncated
		}
		data = data[size:]
		return n, nil
	}
	text := func() (string, error) {
		n, err := number()
		if err != nil || n > uint64(len(data)) {
			return "", errTruncated
		}
		s := string(data[:n])
		data = data[n:]
		return s, nil
	}
	out := make(environments)
	containers, err := number()
	for ; err == nil && containers > 0; containers-- {
		var name string
		if name, err = text(); err != nil {
			break
		}
		env := make(map[string]string)
		out[name] = env
		var n uint64
		for n, err = number(); err == nil && n > 0; n-- {
			var key string
			if key, err = text(); err == nil {
				env[key], err = text()
			}
		}
	}
	if err != nil {
		return nil, err
	}
	return out, nil
}
