package admin

import (
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/config"
	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// limitView is the output form of a limit.
type limitView struct {
	Name  string `json:"name"`
	Value uint64 `json:"value"`
}

func viewLimits(l *operatorv1.Limits) []limitView {
	var out []limitView
	fields := l.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		out = append(out, limitView{Name: f.JSONName(), Value: l.ProtoReflect().Get(f).Uint()})
	}
	return out
}

func printLimits(a *cli.App, l *operatorv1.Limits, revision uint64) error {
	return render.List(a.Printer(), viewLimits(l), revision, "limits", []render.Column[limitView]{
		{Name: "LIMIT", Value: func(v limitView) string { return v.Name }},
		{Name: "VALUE", Value: func(v limitView) string { return strconv.FormatUint(v.Value, 10) }},
	})
}

func newLimitsGetCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "get",
		Short: "Show the effective limits",
		Args:  cli.NoArgs,
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.GetLimits(q.Ctx, &operatorv1.GetLimitsRequest{})
			if err != nil {
				return err
			}
			return printLimits(a, r.GetLimits(), r.GetRevision())
		}),
	}
}

func newLimitsSetCmd(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "set NAME=VALUE...",
		Short: "Change limits",
		Long: `Change limits.

"trivet operator limits get" lists the names. A value of 0 restores the default.`,
		Example: `  trivet operator limits set sessionsPerIdentity=32`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return render.Usagef("%s requires at least one NAME=VALUE", cmd.CommandPath()).WithHint("usage: %s", cmd.UseLine())
			}
			return nil
		},
		RunE: a.WithAPI(func(q cli.Request) error {
			r, err := q.API.GetLimits(q.Ctx, &operatorv1.GetLimitsRequest{})
			if err != nil {
				return err
			}
			l := &operatorv1.Limits{}
			proto.Merge(l, r.GetLimits())
			if err := setLimits(l, q.Args); err != nil {
				return err
			}
			if _, err := q.API.SetLimits(q.Ctx, &operatorv1.SetLimitsRequest{Limits: l, IfLimits: r.GetLimits()}); err != nil {
				return err
			}
			r, err = q.API.GetLimits(q.Ctx, &operatorv1.GetLimitsRequest{})
			if err != nil {
				return err
			}
			return printLimits(a, r.GetLimits(), r.GetRevision())
		}),
	}
}

func setLimits(l *operatorv1.Limits, args []string) error {
	fields := l.ProtoReflect().Descriptor().Fields()
	for _, arg := range args {
		name, value, ok := strings.Cut(arg, "=")
		if !ok {
			return render.Usagef("%q is not NAME=VALUE", arg).WithHint("for example sessionsPerIdentity=32; `trivet operator limits get` lists the names")
		}
		f := fields.ByJSONName(name)
		if f == nil {
			var names []string
			for _, v := range viewLimits(l) {
				names = append(names, v.Name)
			}
			err := render.Usagef("unknown limit %q", name).WithHint("use one of: %s", strings.Join(names, ", "))
			if suggestion := config.Closest(name, names); suggestion != "" {
				err = err.WithHint("did you mean %q?", suggestion)
			}
			return err
		}
		bits := 64
		if f.Kind() == protoreflect.Uint32Kind {
			bits = 32
		}
		n, err := strconv.ParseUint(value, 10, bits)
		if err != nil {
			return render.Usagef("%s: %q is not an integer from 0 to %d", name, value, uint64(1)<<bits-1).WithHint("use 0 to restore the default")
		}
		if bits == 32 {
			l.ProtoReflect().Set(f, protoreflect.ValueOfUint32(uint32(n)))
		} else {
			l.ProtoReflect().Set(f, protoreflect.ValueOfUint64(n))
		}
	}
	return nil
}
