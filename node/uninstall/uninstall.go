//go:build linux

// Package uninstall deletes users' data from a Kubernetes node that trivet leaves for good.
//
// Nothing of trivet runs there afterwards, so the last pod does it as it ends. The signal is the same
// as for an upgrade or a restart, so the pod asks the API server, and keeps the data if in doubt.
package uninstall

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/node/supervisor"
)

const (
	// The Helm chart uses the same names.
	daemonSet    = "trivet-node"
	excludeLabel = kube.Group + "/exclude"

	namespaceFile  = "/var/run/secrets/kubernetes.io/serviceaccount/namespace"
	requestTimeout = 3 * time.Second
	// settleTime lets Helm delete the ServiceAccount after the DaemonSet, and exceeds the 10 s for which
	// the API server remembers a token. It also lets the successor of a pod that was deleted by force start.
	settleTime = 15 * time.Second
)

// userData has the entries of the state directory that describe users or their workloads. The
// directory is the administrator's choice, and may hold files that are not trivet's.
// deploy/packages/postremove has the same list.
var userData = []string{"rows", "compiled", "desired-state.pb", "containers.yaml", "debug-audit.jsonl", "debug-audit.jsonl.1"}

// A verdict says whether trivet stays on a node.
type verdict int

const (
	stays verdict = iota
	// mayLeave is the verdict during an uninstall, but also while the DaemonSet is recreated.
	mayLeave
	leaves
)

// Clean deletes users' data from stateDir if trivet has been uninstalled or the node has been
// excluded. The node must have stopped. Clean does nothing outside a pod, or unless ctx is done:
// a node that has failed is started again.
func Clean(ctx context.Context, node, stateDir string, logger *slog.Logger) {
	namespace, err := os.ReadFile(namespaceFile)
	if err != nil || ctx.Err() == nil {
		return
	}
	client, err := kubeapi.InCluster()
	if err == nil {
		ask := func() (verdict, error) { return askAPIServer(client, string(namespace), node) }
		err = clean(stateDir, ask, logger)
	}
	if err != nil {
		logger.Warn("the stored rows may remain on this node", "err", err)
	}
}

func clean(stateDir string, ask func() (verdict, error), logger *slog.Logger) error {
	hasSuccessor := true
	supervisor.RunIfUnowned(stateDir, func() { hasSuccessor = false })
	if hasSuccessor {
		return nil
	}
	if v, err := ask(); v == stays {
		return err
	}
	time.Sleep(settleTime)
	v, err := ask()
	if v != leaves {
		return err
	}
	supervisor.RunIfUnowned(stateDir, func() {
		logger.Info("trivet is leaving this node; deleting its stored rows")
		for _, name := range userData {
			err = errors.Join(err, os.RemoveAll(filepath.Join(stateDir, name)))
		}
	})
	return err
}

// askAPIServer returns stays with an error if there is no answer.
func askAPIServer(client *kubeapi.Client, namespace, nodeName string) (verdict, error) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	var node corev1.Node
	var ns corev1.Namespace
	var set appsv1.DaemonSet
	err := client.Get(ctx, kubeapi.Nodes, "", nodeName, &node)
	if err == nil {
		err = client.Get(ctx, corev1.SchemeGroupVersion.WithResource("namespaces"), "", namespace, &ns)
	}
	if err == nil {
		err = client.Get(ctx, appsv1.SchemeGroupVersion.WithResource("daemonsets"), namespace, daemonSet, &set)
	}
	switch {
	// The token is rejected once its ServiceAccount is gone. A namespace loses its pods first.
	case apierrors.IsUnauthorized(err), ns.DeletionTimestamp != nil, node.Labels[excludeLabel] == "true":
		return leaves, nil
	case apierrors.IsForbidden(err), apierrors.IsNotFound(err), set.DeletionTimestamp != nil:
		return mayLeave, nil
	}
	return stays, err
}
