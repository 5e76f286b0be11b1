//go:build linux

// Package uninstall deletes users' data from a Kubernetes node once trivet has been removed from the cluster.
//
// Nothing of trivet runs there afterwards, so the last pod does it as it ends. The signal is the same as for
// an upgrade or a restart, so the pod asks the API server, and keeps the data unless the answer is certain.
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

	"trivet/internal/kube/kubeapi"
	"trivet/node/supervisor"
)

const (
	// The Helm chart uses the same names. The ConfigMap tells an uninstall from a deleted DaemonSet.
	daemonSet = "trivet-node"
	configMap = "trivet-installed"

	namespaceFile  = "/var/run/secrets/kubernetes.io/serviceaccount/namespace"
	requestTimeout = 3 * time.Second
	// settleTime lets Helm delete the ConfigMap after the DaemonSet, and lets a tool that
	// replaces objects create them again.
	settleTime = 15 * time.Second
)

// userData has the entries of the state directory that describe users or their workloads, except for
// the audit log. The directory is the administrator's choice, and may hold files that are not trivet's.
// deploy/packages/postremove has the same list.
var userData = []string{"rows", "compiled", "desired-state.pb", "containers.yaml"}

// A verdict says whether trivet stays on a node.
type verdict int

const (
	stays verdict = iota
	// mayLeave is the verdict during an uninstall, but also while the DaemonSet is recreated.
	mayLeave
	leaves
)

// Clean deletes users' data from stateDir if trivet has been uninstalled. The node must have stopped.
// Clean does nothing outside a pod, or unless ctx is done: a node that has failed is started again.
func Clean(ctx context.Context, stateDir string, logger *slog.Logger) {
	namespace, err := os.ReadFile(namespaceFile)
	if err != nil || ctx.Err() == nil {
		return
	}
	client, err := kubeapi.InCluster()
	if err == nil {
		ask := func() (verdict, error) { return askAPIServer(client, string(namespace)) }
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
		logger.Info("trivet has been uninstalled; deleting the stored rows, and keeping the audit log")
		for _, name := range userData {
			err = errors.Join(err, os.RemoveAll(filepath.Join(stateDir, name)))
		}
	})
	return err
}

// askAPIServer returns stays with an error if there is no answer. A rejected token is none: it
// also follows from a pod that was deleted by force, a wrong clock or an outage of etcd.
func askAPIServer(client *kubeapi.Client, namespace string) (verdict, error) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	var ns corev1.Namespace
	if err := client.Get(ctx, corev1.SchemeGroupVersion.WithResource("namespaces"), "", namespace, &ns); err != nil {
		return stays, err
	}
	if ns.DeletionTimestamp != nil {
		return leaves, nil
	}
	var set appsv1.DaemonSet
	err := client.Get(ctx, appsv1.SchemeGroupVersion.WithResource("daemonsets"), namespace, daemonSet, &set)
	if !apierrors.IsNotFound(err) && set.DeletionTimestamp == nil {
		return stays, err
	}
	err = client.Get(ctx, kubeapi.ConfigMaps, namespace, configMap, new(corev1.ConfigMap))
	if apierrors.IsNotFound(err) {
		return leaves, nil
	}
	return mayLeave, err
}
