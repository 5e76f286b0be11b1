//go:build linux

package sessions

import (
	"context"
	"errors"
	"maps"
	"strconv"

	"trivet/cluster/auth/grants"
	"trivet/fsm"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/http/appapi"
	commandv1 "trivet/proto/trivet/command/v1"
)

// OwnerEnvironment returns the variables that the caller, who owns row, may read. The
// error says why there are none.
func (s *Service) OwnerEnvironment(ctx context.Context, row *commandv1.InterceptRow) (map[string]string, error) {
	env, err := s.openEnvironment(row)
	if err != nil {
		return nil, err
	}
	sub := grants.Caller(ctx)
	sub.Identity = row.GetIdentity()
	return s.FilterEnvironment(ctx, sub, row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload(), env)
}

// APIPort returns the port of the API for applications, or 0 if it is disabled.
func (s *Service) APIPort() uint16 { return s.cfg.APIPort }

// APIPortOf returns APIPort if the container that row intercepts asks for it, and otherwise
// 0. The owner needs no access to the environment to learn this.
func (s *Service) APIPortOf(row *commandv1.InterceptRow) uint16 {
	if s.cfg.APIPort == 0 {
		return 0
	}
	env, _ := s.openEnvironment(row) // OwnerEnvironment reports the error
	if env[appapi.PortVariable] != strconv.Itoa(int(s.cfg.APIPort)) {
		return 0
	}
	return s.cfg.APIPort
}

// openEnvironment returns all variables of row. They must not be modified.
func (s *Service) openEnvironment(row *commandv1.InterceptRow) (env map[string]string, err error) {
	if cause := row.GetEnvironmentError(); cause != "" {
		return nil, errors.New(cause)
	}
	env = row.GetEnvironment()
	if len(row.GetSealedEnvironment()) > 0 {
		if env, err = s.cfg.Environment(row); err != nil {
			s.cfg.Logger.Error("failed to decrypt intercept environment", "intercept", row.GetId(), "err", err, "hint", errs.From(err).Hint)
			return nil, errors.New("decryption failed on the server: " + errs.From(err).Message)
		}
	}
	return env, nil
}

// FilterEnvironment returns the variables of a workload that sub may read.
func (s *Service) FilterEnvironment(
	ctx context.Context, sub grants.Subject, ns, workload string, env map[string]string,
) (map[string]string, error) {
	if len(env) == 0 {
		return env, nil
	}
	if err := s.cfg.Access.Check(ctx, sub, grants.Request{Namespace: ns, Workload: workload, Verb: grants.Env}); err != nil {
		return nil, err
	}
	return withoutWithheld(s.cfg.Core.Root().PolicyFor(sub.Identity, ns, workload), s.withoutExcluded(env)), nil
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
