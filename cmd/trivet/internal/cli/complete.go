package cli

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"trivet/client"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// CompletionTimeout bounds what the shell waits for a cluster that does not
// answer.
const CompletionTimeout = time.Second

// CompleteFirstArg completes the first argument only.
func CompleteFirstArg(fn cobra.CompletionFunc) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, prefix string) ([]string, cobra.ShellCompDirective) {
		if len(args) > 0 {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return fn(cmd, args, prefix)
	}
}

// CompleteFromAPI completes from what ask returns. What
// goes wrong completes nothing: there is no place to say why.
func (a *App) CompleteFromAPI(ask func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error)) cobra.CompletionFunc {
	return func(cmd *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
		ctx, cancel := context.WithTimeout(cmd.Context(), CompletionTimeout)
		defer cancel()
		c, err := a.Context()
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		pool, err := client.Dial(ctx, c, client.Options{Consistency: client.Stale})
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		defer pool.Close()
		all, err := ask(ctx, operatorsvc.NewOperatorClient(pool))
		if err != nil {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		return withPrefix(all, prefix), cobra.ShellCompDirectiveNoFileComp
	}
}

func withPrefix(all []string, prefix string) []string {
	var out []string
	for _, name := range all {
		if strings.HasPrefix(name, prefix) {
			out = append(out, render.Clean(name))
		}
	}
	return out
}

func (a *App) CompleteIntercepts() cobra.CompletionFunc {
	return a.CompleteFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
		r, err := api.ListIntercepts(ctx, &operatorv1.ListInterceptsRequest{Namespace: a.Flags.Namespace})
		var out []string
		for _, i := range r.GetIntercepts() {
			out = append(out, i.GetName())
		}
		return out, err
	})
}

func (a *App) CompleteWorkloads() cobra.CompletionFunc {
	return a.CompleteFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
		r, err := api.ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: a.Flags.Namespace})
		var out []string
		for _, w := range r.GetWorkloads() {
			out = append(out, w.GetName())
		}
		return out, err
	})
}

func (a *App) CompleteServers() cobra.CompletionFunc {
	return a.CompleteFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
		r, err := api.Status(ctx, &operatorv1.StatusRequest{})
		var out []string
		for _, s := range r.GetServers() {
			out = append(out, s.GetName())
		}
		return out, err
	})
}

func (a *App) CompletePolicies() cobra.CompletionFunc {
	return a.CompleteFromAPI(func(ctx context.Context, api operatorsvc.OperatorClient) ([]string, error) {
		r, err := api.ListPolicies(ctx, &operatorv1.ListPoliciesRequest{})
		var out []string
		for _, p := range r.GetPolicies() {
			out = append(out, p.GetName())
		}
		return out, err
	})
}

// CompleteContexts completes from the context file.
func (a *App) CompleteContexts(_ *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
	f, err := a.ContextFile()
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return withPrefix(f.Names(), prefix), cobra.ShellCompDirectiveNoFileComp
}

// CompleteValues completes from a fixed list.
func CompleteValues(words ...string) cobra.CompletionFunc {
	return func(_ *cobra.Command, _ []string, prefix string) ([]string, cobra.ShellCompDirective) {
		return withPrefix(words, prefix), cobra.ShellCompDirectiveNoFileComp
	}
}

// CompleteFlag registers fn for a flag that the program itself defined.
func CompleteFlag(cmd *cobra.Command, flag string, fn cobra.CompletionFunc) {
	if err := cmd.RegisterFlagCompletionFunc(flag, fn); err != nil {
		panic(err) // a flag of another name: a mistake of this program
	}
}
