package managerapi

import (
	"maps"

	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/interceptmd"
	"trivet/internal/settings"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

// environmentNote is the metadata key that explains a missing environment.
const environmentNote = "trivet-environment"

// interceptInfo extends fsm.InterceptInfo with the decrypted environment, for the
// owner only and without the variables that policy withholds.
func (s *Service) interceptInfo(row *commandv1.InterceptRow, audience fsm.Audience) *manager.InterceptInfo {
	info := fsm.InterceptInfo(row, audience)
	info.Message = s.redact(info.GetMessage())
	if audience == fsm.AudienceAgent {
		s.addLease(row, info)
		interceptmd.SetPortName(info, row.GetPortName())
	}
	if audience != fsm.AudienceOwner {
		return info
	}
	if len(row.GetSealedEnvironment()) > 0 {
		env, err := s.cfg.Environment(row)
		if err != nil {
			s.cfg.Logger.Error("failed to decrypt intercept environment", "intercept", row.GetId(), "err", err, "hint", errs.From(err).Hint)
			setEnvironmentNote(info, "decryption failed on the server: "+errs.From(err).Message)
			return info
		}
		info.Environment = env
	}
	info.Environment = s.withoutExcluded(info.GetEnvironment())
	if name := row.GetPolicy(); name != "" {
		p, ok := s.cfg.Core.Root().Policy(name)
		if !ok {
			info.Environment = nil
			setEnvironmentNote(info, "withheld: the policy that allowed the intercept was deleted")
			return info
		}
		info.Environment = withoutWithheld(p, info.GetEnvironment())
	}
	return info
}

// withoutExcluded returns env without the variables that must not leave a pod.
func (s *Service) withoutExcluded(env map[string]string) map[string]string {
	row, _ := s.cfg.Core.Root().Config(settings.KeyExcludedEnvironment)
	excluded := settings.Excluded(row.GetValue())
	if len(excluded) == 0 || len(env) == 0 {
		return env
	}
	env = maps.Clone(env) // rows are immutable
	for _, key := range excluded {
		delete(env, key)
	}
	return env
}

// withoutWithheld returns env without the variables that p withholds.
func withoutWithheld(p *commandv1.PolicyRow, env map[string]string) map[string]string {
	withheld := func(key, _ string) bool { return fsm.Withheld(p, key) }
	env = maps.Clone(env) // rows are immutable
	maps.DeleteFunc(env, withheld)
	return env
}

func setEnvironmentNote(info *manager.InterceptInfo, text string) {
	meta := maps.Clone(info.GetMetadata())
	if meta == nil {
		meta = make(map[string]string)
	}
	meta[environmentNote] = text
	info.Metadata = meta
}
