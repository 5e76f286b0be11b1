// Package kubernetes tests the Helm chart and the real binary on a real Kubernetes
// cluster; see package kubetest.
//
// The tests share one installation. A test that stays within its own namespaces calls
// t.Parallel. A test that disturbs trivet or the cluster does not, and restores them
// before it returns.
package kubernetes
