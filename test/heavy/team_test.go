//go:build e2e

package heavy

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestTeam shares one port among many commands.
func TestTeam(t *testing.T) {
	c := startCluster(t)
	t.Run("40 intercepts of one identity", func(t *testing.T) {
		var jobs []*developer
		for i := range 40 {
			jobs = append(jobs, c.startPlain(t, c.web, harness.ClientContext, fmt.Sprint("job-", i)))
		}
		wantAllReachable(t, jobs)
	})
	t.Run("30 developers", func(t *testing.T) {
		var team []*developer
		for i := range 30 {
			name := fmt.Sprint("developer-", i)
			must(t, devtest.AddClient(c.Dev, name))
			team = append(team, c.startPlain(t, c.web, name, name))
		}
		wantAllReachable(t, team)
	})
	t.Run("killed jobs", func(t *testing.T) { testKilledJobs(t, c) })
}

func wantAllReachable(t *testing.T, team []*developer) {
	t.Helper()
	for _, d := range team {
		d.await(t)
	}
	each(t, "matching requests", 10*len(team), callers, func(ctx context.Context, i int) error {
		return team[i%len(team)].reach(ctx)
	})
}

// testKilledJobs leaves as many dead sessions as an identity may have by default. As on hosted CI
// runners, no job has the files of an earlier one.
func testKilledJobs(t *testing.T, c *cluster) {
	const sessions, batch = 64, 8
	contexts, err := os.ReadFile(c.Dev.ContextFile)
	must(t, err)
	defer func() { c.CLIEnv = nil }()
	start := func(i int) *developer {
		home := t.TempDir()
		file := filepath.Join(home, "context.yaml")
		must(t, os.WriteFile(file, contexts, 0o600))
		c.CLIEnv = []string{"HOME=" + home, "TRIVET_CONFIG=" + file}
		return c.startPlain(t, c.web, harness.ClientContext, fmt.Sprint("job-", i))
	}
	for first := 0; first < sessions; first += batch {
		var jobs []*developer
		for i := range batch {
			jobs = append(jobs, start(first+i))
		}
		for _, job := range jobs {
			must(t, job.await(t).Kill())
		}
	}
	wantReachable(t, start(sessions).await(t))
}

// TestSleepingLaptop checks that an absent developer is not an outage to the operator.
func TestSleepingLaptop(t *testing.T) {
	t.Parallel()
	c := startCluster(t)
	alice := c.startPlain(t, c.web, harness.ClientContext, "alice").await(t)
	wait.Until(t, "doctor passes", func() bool { return c.Trivet(t, harness.OperatorContext, "doctor").Code == 0 })

	must(t, alice.Signal(syscall.SIGSTOP))
	for server := range c.Dev.Servers {
		wait.For(t, patience, "the operator sees that the owner is away", func() error {
			if list := c.Intercepts(t, server); len(list) != 1 || list[0].OwnerState != "AWAY" {
				return fmt.Errorf("intercepts: %+v", list)
			}
			return nil
		})
	}
	for _, command := range []string{"doctor", "status"} {
		if r := c.Trivet(t, harness.OperatorContext, command); r.Code != 0 {
			t.Errorf("%s: exit %d\n%s%s", command, r.Code, r.Out, r.Err)
		}
	}

	must(t, alice.Signal(syscall.SIGCONT))
	alice.await(t)
}
