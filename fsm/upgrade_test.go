package fsm

import (
	"errors"
	"strings"
	"testing"

	commandv1 "trivet/proto/trivet/command/v1"
)

func cmdUpgradeProbe(version uint32) *commandv1.Command {
	return &commandv1.Command{Version: version, Op: &commandv1.Command_UpgradeProbe{UpgradeProbe: &commandv1.UpgradeProbe{}}}
}

func TestOldServerStopsAtNewCommands(t *testing.T) {
	t.Parallel()
	config := cmdPutConfig("k", "v")
	config.Version = 2
	for name, c := range map[string]struct {
		command *commandv1.Command
		field   uint32
	}{
		"version": {cmdUpgradeProbe(2), 0}, "operation": {cmdUpgradeProbe(1), 127}, "rules": {config, 0},
	} {
		m := New(Options{MaxCommandVersion: 1})
		_, err := m.Apply(Position{Index: 1, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{c.command}})
		var unknown *UnknownCommandError
		if !errors.As(err, &unknown) || unknown.Known != 1 || unknown.Field != c.field {
			t.Errorf("%s: Apply() = %v, want an UnknownCommandError", name, err)
		}
	}
	newer := newFixture(t, Options{})
	newer.mustApply(config)
	m := New(Options{MaxCommandVersion: 1})
	var unknown *UnknownCommandError
	if err := m.Restore(strings.NewReader(snapshotOf(t, newer.m))); !errors.As(err, &unknown) || unknown.Version != 2 {
		t.Errorf("Restore(version 2 snapshot) = %v, want an UnknownCommandError", err)
	}
	if _, err := m.Apply(Position{Index: 1, Term: 1}, &commandv1.Entry{Commands: []*commandv1.Command{{Version: 1, Op: config.Op}}}); err != nil {
		t.Errorf("Apply(version 1 command) = %v, want nil", err)
	}
}
