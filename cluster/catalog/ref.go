//go:build linux

package catalog

import (
	"cmp"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/fsm"
	"trivet/internal/errs"
)

// The kinds that references can abbreviate.
const (
	CronJob     = "CronJob"
	DaemonSet   = "DaemonSet"
	Deployment  = "Deployment"
	Job         = "Job"
	Pod         = "Pod"
	ReplicaSet  = "ReplicaSet"
	Rollout     = "Rollout"
	Service     = "Service"
	StatefulSet = "StatefulSet"
)

// kinds follows the output of kubectl api-resources.
var kinds = []struct{ kind, singular, short, group string }{
	{CronJob, "cronjob", "cj", "batch"},
	{DaemonSet, "daemonset", "ds", "apps"},
	{Deployment, "deployment", "deploy", "apps"},
	{Job, "job", "job", "batch"},
	{Pod, "pod", "po", ""},
	{ReplicaSet, "replicaset", "rs", "apps"},
	{Rollout, "rollout", "ro", "argoproj.io"},
	{Service, "service", "svc", ""},
	{StatefulSet, "statefulset", "sts", "apps"},
}

// LookupKind returns the kind that kubectl means by text, such as "deploy" or
// "deployments.apps".
func LookupKind(text string) (kind string, ok bool) {
	name, group, _ := strings.Cut(strings.ToLower(text), ".")
	for _, k := range kinds {
		isNamed := name == k.singular || name == k.singular+"s" || name == k.short
		inGroup := group == "" || strings.TrimPrefix(group, "v1.") == k.group
		if isNamed && inGroup {
			return k.kind, true
		}
	}
	return "", false
}

// A Ref is a user's reference to a workload or a Service. An empty Kind matches any workload.
type Ref struct{ Kind, Name string }

// ParseRef parses "NAME" or "KIND/NAME". It keeps a kind that it does not know, because
// pods may belong to any custom resource.
func ParseRef(text string) (Ref, error) {
	kind, name, ok := strings.Cut(text, "/")
	if !ok {
		return Ref{Name: text}, nil
	}
	if kind == "" || name == "" || strings.Contains(name, "/") {
		return Ref{}, errs.Errorf(codes.InvalidArgument, "invalid workload %.300q", text).
			WithHint("use NAME or KIND/NAME, such as deploy/web or svc/web")
	}
	known, _ := LookupKind(kind)
	return Ref{Kind: cmp.Or(known, kind), Name: name}, nil
}

// Matches reports whether r allows a workload of the given kind.
func (r Ref) Matches(kind string) bool { return r.Kind == "" || strings.EqualFold(r.Kind, kind) }

// String returns r in the syntax of [ParseRef].
func (r Ref) String() string {
	if r.Kind == "" {
		return r.Name
	}
	return strings.ToLower(r.Kind) + "/" + r.Name
}

// NotFound returns the error for a reference that matches nothing.
func NotFound(namespace string, ref Ref) *errs.Error {
	return errs.New(codes.NotFound, fsm.ReasonWorkloadNotFound, "workload %.300q not found in namespace %.100q", ref, namespace).
		WithHint("run `trivet list` to list workloads")
}
