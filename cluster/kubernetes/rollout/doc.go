// Package rollout lets an upgrade of trivet's node pods finish on full nodes.
//
// The DaemonSet starts each new pod beside the old one, which hands its connections over.
// If only one of them fits, Kubernetes waits forever, so the leader deletes the old one.
package rollout
