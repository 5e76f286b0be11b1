//go:build linux

package devtest

import (
	"context"
	"errors"
	"path/filepath"
	"time"

	"trivet/cluster"
	"trivet/dev/devenv"
	"trivet/internal/config"
	"trivet/internal/timing/retry"
)

// TakeRaftSnapshot has a server that has no Raft snapshot take one, by restarting it twice.
func TakeRaftSnapshot(ctx context.Context, env *devenv.Env, server int) error {
	process := env.Servers[server]
	path := env.ConfigPath(process.Name)
	settings, err := config.Load[cluster.ConfigFile](path)
	if err != nil {
		return err
	}
	restart := func(snapshot cluster.SnapshotConfig) error {
		settings.Snapshot = snapshot
		return errors.Join(process.Stop(), config.Save(path, settings, 0o600), process.Start(), env.WaitReady(ctx, server))
	}
	err = restart(cluster.SnapshotConfig{Threshold: 1, Interval: config.Duration(100 * time.Millisecond)})
	for err == nil {
		if done, _ := filepath.Glob(filepath.Join(settings.DataDir, "raft", "snapshots", "*[0-9]")); len(done) > 0 {
			return restart(cluster.SnapshotConfig{})
		}
		err = retry.Sleep(ctx, 50*time.Millisecond)
	}
	return err
}
