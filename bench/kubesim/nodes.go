//go:build linux

package kubesim

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"

	"trivet/bench/simnode"
	"trivet/internal/auth/pki"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/rpc/dialer"
	"trivet/internal/timing/retry"
	"trivet/test/kit/kubetest"
)

// NodesCommand is the subcommand of the running program that must call [RunNodes].
const NodesCommand = "simulate-nodes"

const (
	// nodesPerProcess keeps a process below the limit of open files. The nodes of one process share their ticks,
	// so it also bounds how many of them call a server at the same instant.
	nodesPerProcess = 250
	// startInterval is the time between the starts of two nodes. The handshakes of both sides use this machine's CPUs.
	startInterval = 30 * time.Millisecond
	// startTimeout is how long the next process waits for the nodes of the last one.
	startTimeout = 20 * time.Second
	// A process dials or reports at most once in turnInterval. A dial waits at most maxDialWait for that, which
	// leaves enough of its timeout for the handshake.
	turnInterval, maxDialWait = 5 * time.Millisecond, 2 * time.Second
	// countInterval is how often a process reports its connected nodes.
	countInterval = 250 * time.Millisecond
)

// A spec describes the nodes of one process.
type spec struct {
	RootCert, RootKey []byte
	// Servers lists the advertised addresses, and Pods maps each to the address of its pod.
	Servers      []string
	Pods         map[string]string
	First, Count int
}

// Nodes runs the daemons of the simulated Nodes in child processes; see package simnode.
type Nodes struct {
	cluster   *kubetest.Cluster
	spec      spec // of the next process
	stop      []func() error
	connected atomic.Int64
}

// NewNodes returns an empty set of nodes for the trivet in cluster. The caller must close it.
func NewNodes(ctx context.Context, cluster *kubetest.Cluster) (*Nodes, error) {
	var secret corev1.Secret
	var published corev1.ConfigMap
	if err := errors.Join(
		cluster.Admin.Get(ctx, kubeapi.Secrets, kubetest.Namespace, "trivet-ca", &secret),
		cluster.Admin.Get(ctx, kubeapi.ConfigMaps, kubetest.Namespace, kube.ClusterConfigMap, &published),
	); err != nil {
		return nil, err
	}
	s := spec{RootCert: secret.Data["root.crt"], RootKey: secret.Data["root.key"], Pods: make(map[string]string)}
	s.Servers = strings.Fields(published.Data[kube.KeyServers])
	for _, server := range s.Servers {
		host, port, _ := net.SplitHostPort(server)
		name, _, _ := strings.Cut(host, ".")
		var pod corev1.Pod
		if err := cluster.Admin.Get(ctx, kubeapi.Pods, kubetest.Namespace, name, &pod); err != nil {
			return nil, err
		}
		s.Pods[server] = net.JoinHostPort(pod.Status.PodIP, port)
	}
	// The nodes stand for other machines, so they should take as little CPU time from the servers as they can.
	return &Nodes{cluster: cluster, spec: s}, cluster.RaiseCPUWeight()
}

// Grow starts nodes until there are total.
func (n *Nodes) Grow(ctx context.Context, total int) error {
	for ; n.spec.First < total; n.spec.First += n.spec.Count {
		n.spec.Count = min(total-n.spec.First, nodesPerProcess)
		if err := n.startProcess(ctx); err != nil {
			return err
		}
		// Real nodes make their handshakes on their own CPUs. Past the servers' limit, some never connect.
		deadline := time.Now().Add(startTimeout)
		for n.Connected() < n.spec.First+n.spec.Count && time.Now().Before(deadline) {
			if err := retry.Sleep(ctx, countInterval); err != nil {
				return err
			}
		}
	}
	return nil
}

func (n *Nodes) startProcess(ctx context.Context) error {
	log, err := os.Create(filepath.Join(n.cluster.Dir, simName(n.spec.First)+".log"))
	if err != nil {
		return err
	}
	defer log.Close()
	self, err := os.Executable()
	if err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, "nice", "-n", "19", self, NodesCommand) // behind the CLI, which shares their cgroup
	cmd.Stderr, cmd.Env = log, append(os.Environ(), "GOGC=400", "GOMAXPROCS=1")
	stdin, inErr := cmd.StdinPipe()
	stdout, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr); err != nil {
		return err
	}
	cmd.Cancel = stdin.Close // a killed process would leave its directory behind
	if err := n.cluster.Net(kubetest.Node1).Do(cmd.Start); err != nil {
		return err
	}
	n.stop = append(n.stop, func() error {
		_ = stdin.Close() // an interrupt has already closed it
		return cmd.Wait()
	})
	go func() {
		for lines := bufio.NewScanner(stdout); lines.Scan(); {
			change, _ := strconv.ParseInt(lines.Text(), 10, 64) // RunNodes prints only numbers
			n.connected.Add(change)
		}
	}()
	return json.NewEncoder(stdin).Encode(n.spec)
}

// Connected returns the number of nodes that follow the cluster's state.
func (n *Nodes) Connected() int { return int(n.connected.Load()) }

// Close stops the nodes.
func (n *Nodes) Close() (err error) {
	for _, stop := range n.stop {
		err = errors.Join(err, stop())
	}
	return err
}

// RunNodes runs the nodes that in describes until that ends. It writes each change of the number of connected
// nodes to out, as a line.
func RunNodes(ctx context.Context, in io.Reader, out io.Writer) error {
	var s spec
	if err := json.NewDecoder(in).Decode(&s); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, in) // an error is an end too
	}()
	// Thousands of syncs would stall the disk that the servers use.
	dir, err := os.MkdirTemp("/dev/shm", "trivet-nodes-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	turn := make(chan struct{}, 1)
	fleet := &simnode.Fleet{
		Servers: s.Servers, Dir: dir, Logger: slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn})),
		Work: func(ctx context.Context) { awaitTurn(ctx, turn) },
		Dial: func(ctx context.Context, address string) (net.Conn, error) {
			waiting, cancel := context.WithTimeout(ctx, maxDialWait)
			defer cancel()
			if !awaitTurn(waiting, turn) {
				return nil, errors.New("the simulation is short of CPU time")
			}
			return dialer.TCP{}.Dial(ctx, s.Pods[address])
		},
	}
	if err := s.start(ctx, fleet); err != nil {
		return err
	}
	for reported := 0; retry.Sleep(ctx, countInterval) == nil; {
		if now := fleet.Connected(); now != reported {
			fmt.Fprintln(out, now-reported)
			reported = now
		}
	}
	return nil
}

// awaitTurn returns true when this process has done its other work, or false if ctx ends first. Real nodes have their
// own CPUs. Here, the handshakes and reports of some would delay the heartbeats of all others.
func awaitTurn(ctx context.Context, turn chan struct{}) bool {
	select {
	case turn <- struct{}{}:
	case <-ctx.Done():
		return false
	}
	time.Sleep(turnInterval)
	runtime.Gosched() // a timer's goroutine runs ahead of the others
	<-turn
	return true
}

func (s spec) start(ctx context.Context, fleet *simnode.Fleet) error {
	root, err := pki.ParseRoot(s.RootCert, s.RootKey)
	if err != nil {
		return err
	}
	ca, err := root.NewCA(time.Now())
	if err != nil {
		return err
	}
	for i := range s.Count {
		name := simName(s.First + i)
		creds, err := ca.Issue(pki.Template{ID: pki.ID{Cluster: ca.Cluster, Role: pki.RoleNode, Name: name}}, time.Now())
		if err != nil {
			return err
		}
		if err := errors.Join(fleet.Start(ctx, name, creds), retry.Sleep(ctx, startInterval)); err != nil {
			return err
		}
	}
	return nil
}
