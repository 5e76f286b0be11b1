package doctest_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"trivet/test/doctest"
	"trivet/test/kit/dockertest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestDevInDocker uses an engine that shares neither files nor a network with the CLI.
func TestDevInDocker(t *testing.T) {
	needs.Long(t)
	needs.Machine(t)
	engine := dockertest.Start(t)
	t.Run("crash", func(t *testing.T) { crashDev(t, engine) })
	t.Run("tutorials", func(t *testing.T) {
		for _, page := range []string{"developer.md", "operator.md"} {
			t.Run(page, func(t *testing.T) {
				t.Parallel()
				blocks := doctest.Load(t, root+"docs/tutorials/"+page)
				start := &blocks[1].Steps[0]
				start.Command += " --docker"
				start.Output = append([]string{"using the image trivet:local..."}, start.Output...)
				runPage(t, newReader(t, append([]string{"USER=root"}, engine.Env...)...), blocks)
			})
		}
	})
	if left := listLeftovers(t, engine); left != "" {
		t.Errorf("after Ctrl-C, the engine has %s", left)
	}
}

// crashDev kills a server, and then the CLI together with its docker command.
func crashDev(t *testing.T, engine *dockertest.Engine) {
	dir := harness.Dir(t)
	dev := harness.Launch(t, harness.Command{Name: "dev", Path: harness.Binary(t), Args: []string{"dev", "--docker", "--dir", dir}, Env: engine.Env})
	await := func(text string) {
		t.Helper()
		if err := dev.WaitUntil(harness.Deadline(t, 4*wait.Timeout), func() error {
			if !strings.Contains(dev.Stderr(), text) {
				return fmt.Errorf("the output lacks %q", text)
			}
			return nil
		}); err != nil {
			t.Fatal(err)
		}
	}
	await("Press Ctrl-C")
	resp, err := http.Get(regexp.MustCompile(`http://127\.0\.0\.1:\d+/`).FindString(dev.Stderr()))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if body, err := io.ReadAll(resp.Body); !strings.HasPrefix(string(body), "sample app") {
		t.Errorf("the sample answered %q, %v", body, err)
	}

	harness.Trivet(t, engine.Env, "dev", "--docker", "--dir", dir).WantFailure(t, 5, "already running", "--dir")
	harness.Trivet(t, engine.Env, "dev", "kill", "server-9", "--dir", dir).WantFailure(t, 3, "no process", "server-1")
	if r := harness.Trivet(t, engine.Env, "dev", "kill", "server-2", "--dir", dir); r.Code != 0 {
		t.Fatal(r.Err)
	}
	log := filepath.Join(dir, "server-2.log")
	await("server-2 exited; restarting in 2s (log: " + log + ")")
	if text, err := os.ReadFile(log); len(text) == 0 {
		t.Errorf("the log is empty: %v", err)
	}

	if err := syscall.Kill(-dev.PID(), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	wait.For(t, 4*wait.Timeout, "the container is removed", func() error {
		if left := listLeftovers(t, engine); left != "" {
			return fmt.Errorf("the engine has %s", left)
		}
		return nil
	})
	harness.Trivet(t, engine.Env, "dev", "kill", "server-2", "--dir", dir).WantFailure(t, 3, "no cluster is running", "--dir")
}

func listLeftovers(t *testing.T, engine *dockertest.Engine) string {
	return engine.Run(t, "ps", "--all", "--quiet") + engine.Run(t, "volume", "ls", "--quiet")
}
