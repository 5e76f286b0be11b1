//go:build linux

package bootstrap

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/internal/errs"
	"trivet/internal/health"
	"trivet/internal/kube"
	"trivet/internal/kube/kubeapi"
	"trivet/internal/timing/retry"
)

const (
	// keyClusterID, in the ConfigMap, is empty until a Raft cluster has formed.
	keyClusterID = "clusterID"
	// publishInterval is how long a deleted Secret or ConfigMap stays missing.
	publishInterval = 15 * time.Second
	// clusterIDPoll is how often Run reads the cluster ID from memory.
	clusterIDPoll = 200 * time.Millisecond

	recoveryHint = `see "Lost volumes" in docs/guides/upgrade.md`
)

var serviceAccounts = corev1.SchemeGroupVersion.WithResource("serviceaccounts")

func objectMeta(name string) metav1.ObjectMeta {
	return metav1.ObjectMeta{Name: name, Labels: map[string]string{"app.kubernetes.io/name": "trivet"}}
}

// Run keeps the Secret and the ConfigMap in place until ctx is done. clusterID returns
// the ID in the replicated state, or "" if there is none yet.
func (in *Installation) Run(ctx context.Context, clusterID func() string) {
	backoff := retry.Backoff{Min: retryMin, Max: retryMax}
	for ctx.Err() == nil {
		id, delay := clusterID(), publishInterval
		err := in.publish(ctx, id)
		in.lastErr.Store(&err)
		switch {
		case err == nil:
			backoff.Reset()
			in.recorded.Store(id != "")
		case ctx.Err() == nil:
			delay = backoff.Next()
			in.cfg.Logger.Warn("failed to publish the installation; retrying", "err", err, "hint", errs.From(err).Hint)
		}
		for next := time.Now().Add(delay); time.Now().Before(next) && clusterID() == id; {
			if retry.Sleep(ctx, clusterIDPoll) != nil {
				return
			}
		}
	}
}

func (in *Installation) publish(ctx context.Context, clusterID string) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := in.restoreSecret(ctx); err != nil {
		return err
	}
	for {
		if err := in.writeConfigMap(ctx, clusterID); !apierrors.IsConflict(err) && !apierrors.IsAlreadyExists(err) {
			return err
		}
	}
}

func (in *Installation) writeConfigMap(ctx context.Context, clusterID string) error {
	cm, exists, err := in.readConfigMap(ctx, kube.ClusterConfigMap)
	if err != nil {
		return err
	}
	root, err := in.keys.chooseRoot(cm.Data[kube.KeyCA])
	if err != nil {
		return err
	}
	data := map[string]string{
		kube.KeyCA:      root,
		kube.KeyServers: strings.Join(in.cfg.Servers, "\n"),
		keyClusterID:    cmp.Or(clusterID, cm.Data[keyClusterID]),
	}
	if maps.Equal(data, cm.Data) {
		return nil
	}
	cm.Data = data
	return in.saveConfigMap(ctx, cm, exists)
}

func (in *Installation) saveConfigMap(ctx context.Context, cm *corev1.ConfigMap, exists bool) error {
	if exists {
		return in.cfg.Client.Update(ctx, kubeapi.ConfigMaps, in.cfg.Namespace, cm.Name, cm)
	}
	return in.cfg.Client.Create(ctx, kubeapi.ConfigMaps, in.cfg.Namespace, cm)
}

// readConfigMap returns a ConfigMap, ready to be written. It has no data if it is
// missing, or if an earlier release left it and it awaits garbage collection.
func (in *Installation) readConfigMap(ctx context.Context, name string) (cm *corev1.ConfigMap, exists bool, err error) {
	// The ServiceAccount is the owner because it lives exactly as long as the release.
	// Administrators recreate the StatefulSet to resize its volumes.
	var owner corev1.ServiceAccount
	if err := in.cfg.Client.Get(ctx, serviceAccounts, in.cfg.Namespace, serverAccount, &owner); err != nil {
		return nil, false, err
	}
	cm = &corev1.ConfigMap{ObjectMeta: objectMeta(name)}
	err = in.cfg.Client.Get(ctx, kubeapi.ConfigMaps, in.cfg.Namespace, cm.Name, cm)
	if err != nil && !apierrors.IsNotFound(err) {
		return nil, false, err
	}
	if slices.ContainsFunc(cm.OwnerReferences, func(r metav1.OwnerReference) bool { return r.UID != owner.UID }) {
		cm.Data = nil
	}
	cm.OwnerReferences = []metav1.OwnerReference{{APIVersion: "v1", Kind: "ServiceAccount", Name: owner.Name, UID: owner.UID}}
	return cm, err == nil, nil
}

// AllowBootstrap returns nil if the installation is ephemeral or has never had a Raft
// cluster. Otherwise the error has the reason STATE_LOST.
func (in *Installation) AllowBootstrap(ctx context.Context) error {
	if in.cfg.Ephemeral {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	cm, _, err := in.readConfigMap(ctx, kube.ClusterConfigMap)
	if err != nil || cm.Data[keyClusterID] == "" {
		return err
	}
	return errs.New(codes.FailedPrecondition, "STATE_LOST", "all servers of cluster %s lost their volumes", cm.Data[keyClusterID]).
		WithHint("restore the volumes, or start new servers with `kubectl -n %s delete configmap %s`; %s",
			in.cfg.Namespace, cm.Name, recoveryHint)
}

// Check reports whether the Secret and the ConfigMap are current. A server with a new
// volume is unready until the cluster is recorded. Other failures are warnings, so
// that an outage of the API server does not take the servers out of service.
func (in *Installation) Check() health.Check {
	c := health.Check{Name: "installation", Level: health.OK, Message: "published in ConfigMap " + kube.ClusterConfigMap}
	if !in.recorded.Load() {
		c.Level, c.Message, c.Hint = health.Warning, "not published yet", "wait for the cluster to form"
	}
	if err := in.lastErr.Load(); err != nil && *err != nil {
		c.Level, c.Message, c.Hint = health.Warning, (*err).Error(), errs.From(*err).Hint
	}
	if in.emptyVolume && !in.recorded.Load() {
		c.Level = health.Critical
	}
	return c
}
