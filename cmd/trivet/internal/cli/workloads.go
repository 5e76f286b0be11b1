package cli

import (
	"cmp"
	"context"
	"path"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/internal/config"
	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/internal/rpc/listing"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// shortKinds follows the output of kubectl api-resources.
var shortKinds = map[string]string{
	"cj": "cronjob", "deploy": "deployment", "ds": "daemonset", "po": "pod",
	"ro": "rollout", "rs": "replicaset", "sts": "statefulset", "svc": "service",
}

// isKind reports whether the user's word means kind. As in kubectl, it may be plural, abbreviated
// or followed by an API group.
func isKind(word, kind string) bool {
	word, _, _ = strings.Cut(strings.ToLower(word), ".")
	kind = strings.ToLower(kind)
	return kind != "" && slices.Contains([]string{word, strings.TrimSuffix(word, "s"), shortKinds[word]}, kind)
}

// ListWorkloads returns the workloads of a namespace, or of all if it is empty.
func ListWorkloads(ctx context.Context, pool *client.Pool, namespace string) ([]*operatorv1.Workload, error) {
	workloads, _, err := listing.AllPages(func(p *operatorv1.Page) ([]*operatorv1.Workload, string, uint64, error) {
		resp, err := operatorsvc.NewOperatorClient(pool).ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: namespace, Page: p})
		return resp.GetWorkloads(), resp.GetNextPageToken(), resp.GetRevision(), err
	})
	return workloads, err
}

// FindWorkload returns the name of the one workload that KIND/NAME selects. The kind may be Service.
func FindWorkload(ctx context.Context, pool *client.Pool, namespace, ref string) (string, error) {
	workloads, err := ListWorkloads(ctx, pool, namespace)
	if err != nil {
		return "", err
	}
	kind, name, _ := strings.Cut(ref, "/")
	var found []string
	isOfService := func(p *operatorv1.ServicePort) bool { return p.GetService() == name }
	// A Service selects the workloads behind it.
	for _, w := range workloads {
		isBackend := isKind(kind, "Service") && slices.ContainsFunc(w.GetServicePorts(), isOfService)
		if isBackend || (w.GetName() == name && isKind(kind, w.GetKind())) {
			found = append(found, w.GetName())
		}
	}
	switch len(found) {
	case 0:
		return "", WorkloadNotFound(namespace, ref, workloads)
	case 1:
		return found[0], nil
	}
	return "", render.Usagef("%s selects %d workloads", ref, len(found)).WithHint("name one of them: %s", strings.Join(found, ", "))
}

// WorkloadNotFound returns the error for a value of --workload that selects none of workloads.
func WorkloadNotFound(namespace, ref string, workloads []*operatorv1.Workload) error {
	err := errs.Errorf(codes.NotFound, "workload %q not found in namespace %q", ref, namespace)
	return suggestName(err.WithHint("run 'trivet list' to see the workloads"), ref[strings.IndexByte(ref, '/')+1:], workloads)
}

// SuggestWorkload replaces the hint of a server's error if ref looks like a misspelled name.
func SuggestWorkload(ctx context.Context, pool *client.Pool, namespace, ref string, notFound error) error {
	workloads, _ := ListWorkloads(ctx, pool, namespace) // without them, the server's hint stays
	// A user who may use every namespace is not denied a mistyped one.
	if len(workloads) == 0 {
		all, _ := ListWorkloads(ctx, pool, "")
		if i := slices.IndexFunc(all, func(w *operatorv1.Workload) bool { return w.GetName() == path.Base(ref) }); i >= 0 {
			return errs.From(notFound).WithHint("did you mean -n %s?", all[i].GetNamespace())
		}
	}
	return suggestName(errs.From(notFound), ref[strings.IndexByte(ref, '/')+1:], workloads)
}

func suggestName(err *errs.Error, name string, workloads []*operatorv1.Workload) error {
	if closest := config.Closest(name, render.Map(workloads, (*operatorv1.Workload).GetName)); closest != "" {
		return err.WithHint("did you mean %s?", errs.ShellQuote(closest))
	}
	return err
}

// CheckAllNamespaces rejects --namespace if all, the value of --all-namespaces, is set.
func (a *App) CheckAllNamespaces(all bool) error {
	if all && a.HasNamespaceFlag() {
		return render.Usagef("--namespace cannot be used with --all-namespaces").WithHint("leave out one of them")
	}
	return nil
}

// HasNamespaceFlag reports whether the namespace comes from the command line, and not from its environment variable.
func (a *App) HasNamespaceFlag() bool { return a.hasNamespaceFlag }

// CutWorkload splits the arguments of a command with the usage "[WORKLOAD] [-- COMMAND...]".
// The workload is "" if there is none.
func CutWorkload(cmd *cobra.Command, args []string) (workload string, command []string, err error) {
	if dash := cmd.ArgsLenAtDash(); dash >= 0 {
		args, command = args[:dash], args[dash:]
	}
	switch len(args) {
	case 0:
		return "", command, nil
	case 1:
		return args[0], command, checkNotProcess(args[0])
	}
	usage := render.Usagef("%s accepts one workload, got extra argument %q", cmd.CommandPath(), args[1])
	isPort := strings.Trim(args[1], "0123456789:") == ""
	if isPort && cmd.Flags().Lookup("port") != nil {
		return "", nil, usage.WithHint("a port follows -p, as in: -p %s", args[1])
	}
	quoted := strings.Join(render.Map(args[1:], errs.ShellQuote), " ")
	return "", nil, usage.WithHint("put -- before your command: %s %s -- %s", cmd.CommandPath(), args[0], quoted)
}

// OptionalWorkload accepts the arguments of a command with the usage "[WORKLOAD]", and stores the workload.
func OptionalWorkload(workload *string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			*workload = args[0]
		}
		return cmp.Or(OptionalArg(cmd, args), checkNotProcess(*workload))
	}
}

// checkNotProcess rejects a name in brackets, which "trivet top" gives to a process outside all workloads.
func checkNotProcess(name string) error {
	if !strings.HasPrefix(name, "[") {
		return nil
	}
	return render.Usagef("%s is a process that belongs to no workload", name).
		WithHint("to make it one, start trivet dev with NAME=PORT or --docker, or add it to the node's workloads file")
}
