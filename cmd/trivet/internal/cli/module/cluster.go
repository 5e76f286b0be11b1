package module

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/chunks"
	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/internal/render"
	"trivet/proto/tricorder/deployer"
	modulev1 "trivet/proto/trivet/module/v1"
	"trivet/proto/trivet/module/v1/modulesvc"
)

// withModules makes the body of a command that calls the servers' module service.
func withModules(a *cli.App, fn func(context.Context, modulesvc.ModulesClient, []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		ctx, cancel := a.Timeout(cmd.Context())
		defer cancel()
		pool, err := a.Dial(ctx)
		if err != nil {
			return err
		}
		defer pool.Close()
		return fn(ctx, modulesvc.NewModulesClient(pool), args)
	}
}

func newPushCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "push MODULE",
		Short: "Give a module to the servers (role operator)",
		Long: `Give a module to the servers: a bundle, a folder with sources, one that comes with
trivet, or a published module.json with its code beside it. It is stored on a majority of them
when the command ends. The signature is taken from MODULE` + signatureSuffix + `, if that is there.`,
		Args: cli.OneArg("a module"),
		RunE: withModules(a, func(ctx context.Context, api modulesvc.ModulesClient, args []string) error {
			b, digest, err := push(ctx, a, api, args[0])
			if err != nil {
				return err
			}
			return showBundle(a, args[0], b, digest)
		}),
	}
}

func push(ctx context.Context, a *cli.App, api modulesvc.ModulesClient, name string) (*modbundle.Bundle, modbundle.Digest, error) {
	b, digest, err := Load(ctx, name)
	if err != nil {
		return nil, digest, err
	}
	signature, err := os.ReadFile(name + signatureSuffix)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, digest, err
	}
	raw, err := b.Pack()
	if err != nil {
		return nil, digest, err
	}
	for wait := cli.ReopenMin; ; wait *= 2 {
		err = pushOnce(ctx, api, raw, signature)
		// A server that died has no reason; the next one gets it all again.
		if status.Code(err) != codes.Unavailable || errs.Reason(err) != "" || wait > cli.ReopenMax {
			return b, digest, err
		}
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return b, digest, err
		}
	}
}

func pushOnce(ctx context.Context, api modulesvc.ModulesClient, raw, signature []byte) error {
	stream, err := api.Push(ctx)
	if err != nil {
		return err
	}
	err = stream.Send(&modulev1.PushRequest{Signature: signature})
	if err == nil {
		err = chunks.Copy(func(p []byte) error { return stream.Send(&modulev1.PushRequest{Data: p}) }, bytes.NewReader(raw))
	}
	if err != nil && !errors.Is(err, io.EOF) { // whose reason comes with the answer
		return err
	}
	_, err = stream.CloseAndRecv()
	return err
}

// deployedView is what people see of a module on the nodes.
type deployedView struct {
	Name   string `json:"name"`
	State  string `json:"state"`
	Digest string `json:"digest"`
	// Rollout says how far the last one is.
	Rollout string       `json:"rollout,omitempty"`
	Nodes   []onNodeView `json:"nodes"`
}

type onNodeView struct {
	Node    string `json:"node"`
	State   string `json:"state"`
	Message string `json:"message,omitempty"`
}

func viewDeployed(m *modulev1.Module) deployedView {
	v := deployedView{Name: m.GetRow().GetName(), Digest: m.GetRow().GetDigest(), State: "undeployed", Rollout: describeRollout(m), Nodes: []onNodeView{}}
	if m.GetRow().GetState() == deployer.ModuleState_DEPLOYED {
		v.State = "deployed"
	}
	for _, i := range m.GetInstances() {
		state := map[deployer.ModuleInstanceState]string{
			deployer.ModuleInstanceState_INIT: "waiting", deployer.ModuleInstanceState_IN_PROGRESS: "told",
			deployer.ModuleInstanceState_SUCCEEDED: "running", deployer.ModuleInstanceState_FAILED: "failed",
		}[i.GetState()]
		v.Nodes = append(v.Nodes, onNodeView{i.GetNode(), state, i.GetMessage()})
	}
	return v
}

func showModule(a *cli.App, m *modulev1.Module) error {
	v := viewDeployed(m)
	return render.Object(a.Printer(), v, func(w io.Writer) error {
		text := v.State
		if v.Rollout != "" {
			text += "; rollout " + v.Rollout
		}
		_, err := fmt.Fprintf(w, "module %s is %s; trivet module list shows how far the nodes are\n", v.Name, text)
		return err
	})
}

func newListCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "list",
		Short: "Show the modules and what became of them on the nodes (role operator or viewer)",
		Args:  cli.NoArgs,
		RunE: withModules(a, func(ctx context.Context, api modulesvc.ModulesClient, _ []string) error {
			res, err := api.List(ctx, new(modulev1.ListRequest))
			if err != nil {
				return err
			}
			count := func(v deployedView, state string) string {
				n := 0
				for _, x := range v.Nodes {
					if x.State == state {
						n++
					}
				}
				return fmt.Sprint(n)
			}
			return render.List(a.Printer(), cli.Map(res.GetModules(), viewDeployed), res.GetRevision(), "modules", []render.Column[deployedView]{
				{Name: "NAME", Value: func(v deployedView) string { return v.Name }},
				{Name: "STATE", Value: func(v deployedView) string { return v.State }},
				{Name: "RUNNING", Value: func(v deployedView) string { return count(v, "running") }},
				{Name: "TOLD", Value: func(v deployedView) string { return count(v, "told") }},
				{Name: "FAILED", Value: func(v deployedView) string { return count(v, "failed") }},
				{Name: "ROLLOUT", Value: func(v deployedView) string { return v.Rollout }},
				{Name: "WHY", Value: func(v deployedView) string {
					for _, x := range v.Nodes {
						if x.State == "failed" {
							line, _, _ := strings.Cut(x.Message, "\n")
							return x.Node + ": " + line
						}
					}
					return ""
				}},
				{Name: "DIGEST", Wide: true, Value: func(v deployedView) string { return v.Digest }},
			})
		}),
	}
}
