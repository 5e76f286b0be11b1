//go:build e2e

package cluster_test

import (
	"log/slog"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster"
	"trivet/internal/auth/pki"
	"trivet/internal/config/settings"
	"trivet/internal/log/loglevel"
	"trivet/proto/telepresence/manager"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/wait"
)

// A log level override reaches every server, node and agent, and expires.
func TestLogLevel(t *testing.T) {
	var levels []*loglevel.Var
	f := newFixture(t, 3, func(c *cluster.Config) {
		c.Level = loglevel.New(slog.LevelInfo)
		levels = append(levels, c.Level)
	})
	waitForLevel := func(want slog.Level) {
		t.Helper()
		for i, v := range levels {
			wait.Until(t, f.Servers[i].Name+" logs at "+want.String(), func() bool { return v.Level() == want })
		}
	}
	alice := f.manager(0, pki.RoleClient, "alice")
	agent, err := f.manager(1, pki.RoleAgent, "default/Deployment/echo/uid-1").WatchLogLevel(f.ctx, new(emptypb.Empty))
	must(t, err)
	next := func() *manager.LogLevelRequest { t.Helper(); return receive(t, agent, nil) }

	_, err = alice.SetLogLevel(f.ctx, &manager.LogLevelRequest{LogLevel: "loud"})
	if status.Code(err) != codes.InvalidArgument {
		t.Errorf("SetLogLevel(unknown) = %v, want InvalidArgument", err)
	}
	// A client's override always expires.
	_, err = alice.SetLogLevel(f.ctx, &manager.LogLevelRequest{LogLevel: "TRACE"})
	must(t, err)
	if m := next(); m.GetLogLevel() != "trace" || m.GetDuration().AsDuration() <= 59*time.Minute || m.GetDuration().AsDuration() > time.Hour {
		t.Errorf("unexpected log level update: %v", m)
	}
	waitForLevel(loglevel.Trace)
	wait.Until(t, "node receives the level", func() bool { return (<-f.desired).GetLogLevel().GetLevel() == "trace" })

	// An operator's override is permanent by default.
	root := f.manager(2, pki.RoleOperator, "root")
	_, err = root.SetLogLevel(f.ctx, &manager.LogLevelRequest{LogLevel: "warning"})
	must(t, err)
	if m := next(); m.GetLogLevel() != "warn" || m.GetDuration() != nil {
		t.Errorf("unexpected log level update: %v", m)
	}
	waitForLevel(slog.LevelWarn)

	// A per-agent override takes precedence until it expires.
	value, err := settings.LogLevel{Level: "debug", Until: time.Now().Add(3 * time.Second)}.Encode()
	must(t, err)
	op := operatorsvc.NewOperatorClient(f.Conn(f.Servers[2], pki.RoleOperator, "root"))
	_, err = op.PutConfig(f.ctx, &operatorv1.PutConfigRequest{Key: settings.AgentLogLevel("default", "echo"), Value: value})
	must(t, err)
	if m := next(); m.GetLogLevel() != "debug" || m.GetDuration().AsDuration() <= 0 {
		t.Errorf("unexpected log level update: %v", m)
	}
	if m := next(); m.GetLogLevel() != "warn" {
		t.Errorf("update after expiry = %v, want warn", m)
	}

	// A new stream starts with the current override.
	late, err := f.manager(0, pki.RoleAgent, "other/Deployment/x/uid-2").WatchLogLevel(f.ctx, new(emptypb.Empty))
	if m := receive(t, late, err); m.GetLogLevel() != "warn" {
		t.Errorf("first update = %v, want warn", m)
	}
	_, err = root.SetLogLevel(f.ctx, new(manager.LogLevelRequest))
	must(t, err)
	if m := next(); m.GetLogLevel() != "" {
		t.Errorf("update after reset = %v, want no level", m)
	}
	waitForLevel(slog.LevelInfo)

	_, err = alice.SetLogLevel(f.ctx, &manager.LogLevelRequest{LogLevel: "debug", Duration: durationpb.New(3 * time.Second)})
	must(t, err)
	if m := next(); m.GetLogLevel() != "debug" {
		t.Errorf("unexpected log level update: %v", m)
	}
	waitForLevel(slog.LevelInfo)
	if _, err := op.PutConfig(f.ctx, &operatorv1.PutConfigRequest{
		Key: settings.KeyLogLevel, Value: []byte("level: loud"),
	}); status.Code(err) != codes.InvalidArgument {
		t.Errorf("PutConfig(unknown level) = %v, want InvalidArgument", err)
	}
}
