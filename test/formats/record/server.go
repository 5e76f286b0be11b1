//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"trivet/cluster"
	"trivet/dev/devenv"
	"trivet/internal/config"
	"trivet/modules"
	"trivet/test/kit/devtest"
	"trivet/test/kit/released"
)

func init() { recorders["server"] = recordServer } // only Linux runs servers

// recordServer saves the data directory of a server that an operator has used, and a backup of its last state. Its
// modules need root.
func recordServer(commit, dir string) error {
	exe, err := released.Build(commit)
	if err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "trivet-record-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(work)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	env, err := devenv.Start(ctx, devenv.Options{Dir: work, Exe: exe, Servers: 1})
	if err != nil {
		return err
	}
	if err := errors.Join(useServer(ctx, env, dir), env.Close()); err != nil {
		return err
	}
	settings, err := config.Load[cluster.ConfigFile](env.ConfigPath(env.Servers[0].Name))
	if err != nil {
		return err
	}
	return exec.Command("tar", "-czf", filepath.Join(dir, "data.tar.gz"), "--owner=0", "--group=0", "-C", settings.DataDir, ".").Run()
}

func useServer(ctx context.Context, env *devenv.Env, dir string) error {
	env.StealBackend = "proxy"
	err := env.StartEmptyNode(ctx)
	run := func(command string, more ...string) {
		args := append(strings.Fields(command+" --context dev-operator"), more...)
		if out, failure := env.Command(ctx, args...).CombinedOutput(); failure != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w\n%s", command, failure, out))
		}
	}
	run("admin policy set shop --namespaces shop --allow steal,connect")
	run("admin token create --role client --name kept")
	for version := range 7 {
		bundle, bundleErr := modules.Bundle("exec-snoop")
		if bundleErr != nil {
			return bundleErr
		}
		rename := strings.NewReplacer("exec-snoop", "kept", "1.0.0", fmt.Sprint("1.0.", version))
		bundle.Source = []byte(rename.Replace(string(bundle.Source)))
		packed, packErr := bundle.Pack()
		err = errors.Join(err, packErr, os.WriteFile(env.Path("kept.trivet"), packed, 0o600))
		run("module deploy --bake 0", env.Path("kept.trivet"))
		if version == 2 {
			err = errors.Join(err, devtest.TakeRaftSnapshot(ctx, env, 0))
		}
	}
	// Only the first release still has the first version.
	_ = env.Command(ctx, strings.Fields("module rollback kept --to-version 1.0.0 --context dev-operator")...).Run()
	run("admin identity deny client/denied")
	run("admin node drain " + devenv.EmptyNodeName) // so that the node's end changes nothing
	run("admin snapshot save", filepath.Join(dir, "backup.snap"))
	return err
}
