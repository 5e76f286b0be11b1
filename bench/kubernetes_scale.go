//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	corev1 "k8s.io/api/core/v1"

	"trivet/bench/kubesim"
	"trivet/internal/kube"
	"trivet/test/kit/kubetest"
)

func (b *kubernetesBench) measureScale(ctx context.Context) (err error) {
	if b.Nodes <= 0 {
		return nil
	}
	// These would evict the simulated pods and compete for the CPU.
	for _, component := range []string{"kube-controller-manager", "kube-scheduler"} {
		if err := b.cluster.Signal(component, syscall.SIGSTOP); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, b.cluster.Signal(component, syscall.SIGCONT)) }()
	}
	objects := &kubesim.Objects{Client: b.cluster.Admin, Nodes: b.Nodes, Pods: b.Pods, Progress: b.Progress}
	if os.Getenv("TRIVET_KUBE") != "" { // the cluster outlives the benchmark
		defer func() { err = errors.Join(err, objects.Delete(context.WithoutCancel(ctx))) }()
	}
	if err := objects.Create(ctx); err != nil {
		return err
	}
	if err := b.awaitInventory(ctx); err != nil {
		return err
	}
	fmt.Fprintf(b.Progress, "connecting %d nodes\n", b.Nodes)
	var status struct{ Leader string }
	if err := b.query(ctx, &status, "status"); err != nil {
		return err
	}
	nodes, err := kubesim.ConnectNodes(ctx, b.cluster, b.Nodes, status.Leader)
	if err != nil {
		return err
	}
	defer nodes.Close()
	b.res.Note("%d simulated nodes with control, module and relay connections, %d pods; "+
		"the intercepted workload runs on two real nodes", b.Nodes, b.Pods)
	if err := b.measureLeader(ctx, objects); err != nil {
		return err
	}
	b.addLimit("large cluster: control streams lost", float64(nodes.Disconnects()), 1)
	return nil
}

// awaitInventory waits until trivet lists all simulated pods.
func (b *kubernetesBench) awaitInventory(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for {
		var list struct {
			Items []struct {
				Namespace string
				Pods      int
			}
		}
		if err := b.query(ctx, &list, "list", "-A"); err != nil {
			return err
		}
		pods := 0
		for _, w := range list.Items {
			if strings.HasPrefix(w.Namespace, kubesim.Prefix) {
				pods += w.Pods
			}
		}
		if pods == b.Pods {
			return nil
		}
		if err := sleep(ctx, 2*time.Second); err != nil {
			return fmt.Errorf("trivet lists %d of %d pods: %w", pods, b.Pods, err)
		}
	}
}

// measureLeader samples the leader while pods change.
func (b *kubernetesBench) measureLeader(ctx context.Context, objects *kubesim.Objects) error {
	var before, after struct {
		Leader string
		Term   uint64
	}
	if err := b.query(ctx, &before, "status"); err != nil {
		return err
	}
	pid, err := b.cluster.ServerPID(ctx, before.Leader)
	if err != nil {
		return err
	}
	g, running := errgroup.WithContext(ctx)
	running, stop := context.WithCancel(running)
	defer stop()
	var rate float64
	g.Go(func() (err error) {
		rate, err = objects.Churn(running, b.Changes)
		return err
	})
	g.Go(func() error {
		defer stop()
		return b.sampleIntercepts(running, pid)
	})
	if err := errors.Join(g.Wait(), b.query(ctx, &after, "status")); err != nil {
		return err
	}
	got, want := b.res.Add("large cluster", "pod changes", "1/s", []float64{rate}).Median, 0.98*float64(b.Changes)
	b.res.Targets = append(b.res.Targets, Target{
		Name: "large cluster: pod changes per second", Want: fmt.Sprint(">= ", round(want)), Got: got, Met: got >= want,
	})
	b.addLimit("large cluster: elections", float64(after.Term-before.Term), 1)
	return nil
}

func (b *kubernetesBench) sampleIntercepts(ctx context.Context, leader int) error {
	first, err := readStat(leader)
	if err != nil {
		return err
	}
	var latencies, gets, memory []float64
	start, last := time.Now(), first
	for i := range b.Intercepts {
		// The same number of samples makes the two percentiles comparable.
		asked := time.Now()
		if err := b.cluster.Admin.Get(ctx, kube.Pods, kubetest.Namespace, "traffic-manager-0", new(corev1.Pod)); err != nil {
			return err
		}
		gets = append(gets, time.Since(asked).Seconds()*1000)
		ms, err := b.timeIntercept(ctx)
		if err != nil {
			return err
		}
		if err := sleep(ctx, b.Time*time.Duration(i+1)/time.Duration(b.Intercepts)-time.Since(start)); err != nil {
			return err
		}
		if last, err = readStat(leader); err != nil {
			return err
		}
		latencies, memory = append(latencies, ms), append(memory, float64(last.ResidentMemory())/(1<<20))
		fmt.Fprintf(b.Progress, "intercept %d of %d: %.0f ms, leader at %.0f MiB\n", i+1, b.Intercepts, ms, memory[i])
	}
	cores := (cpuTime(last) - cpuTime(first)).Seconds() / time.Since(start).Seconds()
	descriptors, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", leader))
	if err != nil {
		return err
	}
	b.res.Add("large cluster", "leader descriptors", "count", []float64{float64(len(descriptors))})
	b.addLimit("large cluster: leader CPU, cores", b.res.Add("large cluster", "leader CPU", "cores", []float64{cores}).Median, 1)
	b.addLimit("large cluster: leader RSS, maximum MiB", b.res.Add("large cluster", "leader RSS", "MiB", memory).Max, 1024)
	b.res.Add("large cluster", "command to first request", "ms", latencies)
	b.res.Add("large cluster", "pod GET", "ms", gets)
	b.res.Note("the p99 of a pod GET is %.0f ms, and an intercept on the idle cluster takes %.0f ms", percentile(gets, 99), b.idleMillis)
	b.addLimit("large cluster: intercept create, p99 ms", percentile(latencies, 99), round(3*percentile(gets, 99)+b.idleMillis))
	return nil
}
