//go:build e2e && linux

package sidecar

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"trivet/local/files"
	"trivet/test/kit/dockertest"
)

func TestVariablesThroughCompose(t *testing.T) {
	engine := dockertest.Start(t)
	env := []string{"ON=1:30", "NO=2020-01-01", "Y=1_000", "A==", "B=<<", "C="}
	parts := strings.Split("'|\"|`|\\|$|${A}|$(id)|#|\n|\r|\t| |=|a|é|\u2028|~|!|%|:|{|1|0|.|-|e|yes|null|\x1b|<<", "|")
	random := rand.New(rand.NewPCG(1, 2))
	for i := range 1000 {
		pair := fmt.Sprint("V", i, "=")
		for range 1 + random.IntN(4) {
			pair += parts[random.IntN(len(parts))]
		}
		env = append(env, pair)
	}
	var s service
	s.join(Info{}, files.Environment{Defaults: env}, func(string, string, []string) {})
	text, err := yaml.Marshal(map[string]any{"services": map[string]any{"a": map[string]any{
		"image": dockertest.Image, "network_mode": "none", "volumes": dockertest.Mounts, "environment": s.Environment, "command": "/usr/bin/env -0",
	}}})
	file := filepath.Join(t.TempDir(), "compose.yaml")
	if err != nil || os.WriteFile(file, text, 0o600) != nil {
		t.Fatalf("cannot write %s: %v", file, err)
	}
	compose := []string{"docker", "compose"}
	if _, err := exec.LookPath("docker-compose"); err == nil {
		compose = []string{"docker-compose"}
	}
	cmd := exec.CommandContext(t.Context(), compose[0], append(compose[1:], "--file", file, "run", "-T", "a")...)
	cmd.Env, cmd.Stderr = append(os.Environ(), engine.Env...), t.Output()
	out, err := cmd.Output()
	got := strings.Split(string(out), "\x00")
	if wrong := slices.DeleteFunc(env, func(pair string) bool { return slices.Contains(got, pair) }); len(wrong) > 0 {
		t.Errorf("%d variables are misread, such as %q: %v", len(wrong), wrong[:min(len(wrong), 8)], err)
	}
}
