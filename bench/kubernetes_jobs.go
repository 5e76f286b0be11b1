//go:build linux

package bench

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"trivet/test/kit/kubetest"
)

const (
	jobRounds  = 3
	jobTimeout = 90 * time.Second
)

// measureJobs starts many sessions at once, as on a CI runner, and compares their time with that of a quarter as many.
func (b *kubernetesBench) measureJobs(ctx context.Context) error {
	if b.Jobs == 0 {
		return nil
	}
	name := func(jobs int) string { return fmt.Sprint(jobs, " at once") }
	few, many := name(b.Jobs/4), name(b.Jobs)
	b.runJobs(ctx, 1) // logs in
	results := map[string][]measurement{}
	for range jobRounds {
		for _, jobs := range []int{b.Jobs / 4, b.Jobs} {
			// The pause lets the nodes release the previous intercepts.
			if err := sleep(ctx, time.Second); err != nil {
				return err
			}
			m := b.runJobs(ctx, jobs)
			fmt.Fprintf(b.Progress, "jobs, %s: %s\n", name(jobs), m)
			results[name(jobs)] = append(results[name(jobs)], m)
		}
	}
	addSubjectRows(b.res, "jobs", []string{few, many}, []column{{metricDuration, "s"}, {metricFailed, ""}}, results)
	targets := []targetSpec{noFailures.of(few), noFailures.of(many), atMost(metricDuration, 5).times(few).of(many)}
	checkTargets(b.res, "jobs", targets, results)
	return ctx.Err()
}

// runJobs times n sessions until the last has exited. Each has a filter of its own, and calls the workload once.
func (b *kubernetesBench) runJobs(ctx context.Context, n int) measurement {
	ctx, cancel := context.WithTimeout(ctx, jobTimeout)
	defer cancel()
	failures := make(chan string, n)
	start := time.Now()
	var wg sync.WaitGroup
	for job := range n {
		wg.Go(func() {
			cmd := b.command(ctx, "run", "web", "-p", "8080", "--header", fmt.Sprint("x-job=", job),
				"--", "curl", "-fsS", "-w", " answered\n", "http://web/")
			var out strings.Builder
			cmd.Env, cmd.Stdout, cmd.Stderr = append(cmd.Env, "PATH="+os.Getenv("PATH")), &out, &out
			if err := b.cluster.Net(kubetest.Laptop).Do(cmd.Run); err != nil || !strings.Contains(out.String(), "app answered") {
				failures <- fmt.Sprintf("job %d failed: %v\n%s", job, err, &out)
			}
		})
	}
	wg.Wait()
	m := measurement{metricDuration: time.Since(start).Seconds(), metricFailed: float64(len(failures))}
	if len(failures) > 0 {
		fmt.Fprint(b.Progress, <-failures)
	}
	return m
}
