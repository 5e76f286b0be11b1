//go:build e2e && linux

package files

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"trivet/test/kit/dockertest"
	"trivet/test/kit/needs"
)

// generateEnv returns real values, and then ones that consist of what readers treat specially.
func generateEnv() (env []string) {
	values := []string{"", "p'a$s", "it's", "{\n  \"a\": \"b\\n\"\n}", "-----BEGIN KEY-----\nYQ==\n-----END KEY-----\n", `C:\work\new`, "$2a$10$x"}
	parts := strings.Split("'|\"|`|\\|$|${V0}|$V1|$(id)|#| #|\n|\r|\t| |=|n|a|é|\u2028|\u00a0|~|!|%|:|{|}|export X=1|\xff|\x1b", "|")
	random := rand.New(rand.NewPCG(1, 2))
	for range 3000 {
		var value strings.Builder
		for range 1 + random.IntN(5) {
			value.WriteString(parts[random.IntN(len(parts))])
		}
		values = append(values, value.String())
	}
	for i, value := range values {
		env = append(env, fmt.Sprint("V", i, "=", value))
	}
	return env
}

func TestEnvFilesThroughRealReaders(t *testing.T) {
	needs.Programs(t, "node", "/usr/bin/python3", "bash")
	if _, err := os.Stat("testdata/node_modules/dotenv"); err != nil {
		t.Skip(`npm's dotenv is not installed; run "make deps"`) // which "make test-e2e" reports as a failure
	}
	const (
		printNode   = `for (const [k, v] of Object.entries(env)) process.stdout.write(k + "=" + v + "\0")`
		printPython = `; sys.stdout.buffer.write("".join(f"{k}={v}\0" for k, v in env.items()).encode())`
		source      = `set -a; . "$0"; exec env -0`
	)
	env := generateEnv()
	for format, readers := range map[string]map[string][]string{
		"dotenv": {
			"node":          {"node", "-e", "env = process.env; " + printNode, "--env-file"},
			"npm's dotenv":  {"node", "-e", `env = require("./testdata/node_modules/dotenv").parse(fs.readFileSync(process.argv[1])); ` + printNode},
			"python-dotenv": {"/usr/bin/python3", "-c", "import dotenv, sys; env = dotenv.dotenv_values(sys.argv[1])" + printPython},
			"sh":            {"sh", "-c", source},
		},
		"shell": {"sh": {"sh", "-c", source}, "bash": {"bash", "-c", source}},
		"json": {
			"node":   {"node", "-e", "env = JSON.parse(fs.readFileSync(process.argv[1])); " + printNode},
			"python": {"/usr/bin/python3", "-c", `import json, sys; env = json.load(open(sys.argv[1], "rb"))` + printPython},
		},
	} {
		data, omitted := encodeEnv(format, env)
		file := filepath.Join(t.TempDir(), "env")
		must(t, os.WriteFile(file, data, 0o600))
		want := slices.DeleteFunc(slices.Clone(env), func(pair string) bool { return slices.Contains(omitted, strings.Split(pair, "=")[0]) })
		if len(want) < len(env)/2 || !slices.Contains(want, env[3]) {
			t.Errorf("%s holds only %d of %d variables, or not the JSON", format, len(want), len(env))
		}
		for name, args := range readers {
			cmd := exec.CommandContext(t.Context(), args[0], append(args[1:], file)...)
			cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
			out, err := cmd.Output()
			if err != nil {
				t.Errorf("%s cannot read %s: %v", name, format, err)
			}
			compareEnv(t, name+" in "+format, strings.Split(string(out), "\x00"), want)
		}
	}
}

func TestEnvFileThroughDocker(t *testing.T) {
	engine, env := dockertest.Start(t), generateEnv()
	data, others := Environment{Defaults: env}.EncodeDocker()
	file := filepath.Join(t.TempDir(), "env")
	must(t, os.WriteFile(file, data, 0o600))
	out := engine.Run(t, append([]string{"run", "--rm", "--env-file", file}, dockertest.RunArgs("/usr/bin/env", "-0")...)...)
	compareEnv(t, "docker", strings.Split(out, "\x00"), slices.DeleteFunc(env, func(pair string) bool { return slices.Contains(others, pair) }))
}

func compareEnv(t *testing.T, reader string, got, want []string) {
	t.Helper()
	got = slices.DeleteFunc(got, func(pair string) bool { return !strings.HasPrefix(pair, "V") && !strings.HasPrefix(pair, "X=") })
	wrong := slices.DeleteFunc(slices.Clone(want), func(pair string) bool { return slices.Contains(got, pair) })
	if len(wrong) > 0 || len(got) != len(want) {
		t.Errorf("%s: %d variables instead of %d; %d are misread, such as %q", reader, len(got), len(want), len(wrong), wrong[:min(len(wrong), 8)])
	}
}
